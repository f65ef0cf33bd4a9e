# What deploy/build and deploy/release share. It changes to the root of the tree, and sets `version`, `machine` (this machine's
# architecture as Debian and Docker name it) and `work` (a directory that is removed at the end).
# shellcheck shell=bash disable=SC2034

fail() {
    echo "deploy/${0##*/}: $*" >&2
    exit 1
}

start() {
    cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
    PATH=$PATH:$PWD/target/tools
    command -v helm >/dev/null || fail "helm is not installed; install Helm 3 or newer, or build it with tests/install-tool helm"
    version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
    machine=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
    work=$(mktemp --directory)
    trap 'rm -rf "$work"' EXIT
}

# check_registry REGISTRY: its name also ends up in YAML and in a script of sed.
check_registry() {
    [[ $1 =~ ^[A-Za-z0-9][A-Za-z0-9.-]*(:[0-9]+)?(/[a-z0-9][a-z0-9._-]*)*$ ]] ||
        fail "'$1' is not a registry; use HOST[:PORT][/PATH] with a path in lower case, without https:// and without a tag"
}

has_docker() { docker buildx version >/dev/null 2>&1; }

# build_image ARCHITECTURES NAME OPTION...: ARCHITECTURES is a list such as amd64,arm64.
build_image() {
    docker buildx build --file deploy/Dockerfile --platform "linux/${1//,/,linux/}" --tag "$2" "${@:3}" .
}

# export_stage STAGE ARCHITECTURE DIRECTORY: writes the files of a stage of the Dockerfile.
export_stage() {
    docker buildx build --file deploy/Dockerfile --platform "linux/$2" --target "$1" --output "type=local,dest=$3" .
}

# package_chart REPOSITORY DIRECTORY: writes rds-csi-VERSION.tgz, with REPOSITORY, which may be empty, as image.repository. With
# RUNBOOK_URL in the environment, the alerts link to that copy of docs/troubleshooting.md.
package_chart() {
    cp -RL deploy/chart "$work/chart"
    sed -i "/^image:/,/^$/s|repository: \"\"|repository: \"$1\"|" "$work/chart/values.yaml"
    if [ -n "${RUNBOOK_URL-}" ]; then
        [[ $RUNBOOK_URL =~ ^https?://[A-Za-z0-9._~:/%+@-]+$ ]] || fail "RUNBOOK_URL: '$RUNBOOK_URL' is not a URL without a query"
        sed -i "s|^  runbook: \"\"|  runbook: \"$RUNBOOK_URL\"|" "$work/chart/values.yaml"
    fi
    helm package "$work/chart" --destination "$2" >/dev/null
}

# install_plugin PROGRAM DIRECTORY: kubectl completes the plugin's arguments by running the link.
install_plugin() {
    install -D "$1" "$2/kubectl-rds"
    ln -sf kubectl-rds "$2/kubectl_complete-rds"
}
