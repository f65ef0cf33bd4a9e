# What deploy/build and deploy/release share. It changes to the root of the tree, and sets `release` (the workspace's version),
# `version` (this build's), `machine` (this machine's architecture as Debian and Docker name it) and `work` (a directory that is
# removed at the end).
# shellcheck shell=bash disable=SC2034

# shellcheck source=deploy/engine.sh
. "$(dirname "${BASH_SOURCE[0]}")/engine.sh"

fail() {
    echo "deploy/${0##*/}: $*" >&2
    exit 1
}

start() {
    cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
    PATH=$PATH:$PWD/target/tools
    command -v helm >/dev/null || fail "helm is not installed; install Helm 3 or newer, or build it with tests/install-tool helm"
    release=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
    version=$(deploy/version)
    machine=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
    pins='' pin_flags=()
    work=$(mktemp --directory)
    trap 'rm -rf "$work"' EXIT
}

# use_version_of PROGRAM: for a compiled program, whose version the chart and the package then get.
use_version_of() {
    version=$(deploy/version "$1")
    [ "${version%%-*}" = "$release" ] || fail "$1 has version $version, and this tree $release; compile it from this tree"
}

# expect_version PROGRAM
expect_version() {
    local found
    found=$(deploy/version "$1")
    [ "$found" = "$version" ] || fail "$1 has version $found instead of $version; compile all programs from the same sources"
}

# check_registry REGISTRY: its name also ends up in YAML and in a script of sed.
check_registry() {
    [[ $1 =~ ^[A-Za-z0-9][A-Za-z0-9.-]*(:[0-9]+)?(/[a-z0-9][a-z0-9._-]*)*$ ]] ||
        fail "'$1' is not a registry; use HOST[:PORT][/PATH] with a path in lower case, without https:// and without a tag"
}

# check_architectures OPTION LIST
check_architectures() {
    [[ $2 =~ ^(amd64|arm64|amd64,arm64|arm64,amd64)$ ]] || fail "$1: $2 is not supported; use amd64, arm64 or amd64,arm64"
}

# Sets `pins` to the output of deploy/pin-images. What is built or packaged afterwards uses these digests.
pin_images() {
    local pin
    pins=$(deploy/pin-images)
    for pin in $pins; do
        case $pin in
        rust:*) pin_flags+=(--build-arg "RUST_PIN=@${pin#*@}") ;;
        debian:*) pin_flags+=(--build-arg "DEBIAN_PIN=@${pin#*@}") ;;
        busybox:*) pin_flags+=(--build-arg "RDS_CSI_CHECK_IMAGE=$pin") ;;
        esac
    done
}

# package_chart REPOSITORY DIRECTORY: writes rds-csi-VERSION.tgz, with REPOSITORY, which may be empty, as image.repository. With
# RUNBOOK_URL in the environment, the alerts link to that copy of docs/troubleshooting.md.
package_chart() {
    local pin name
    cp -RL deploy/chart "$work/chart"
    sed -i "/^image:/,/^$/s|repository: \"\"|repository: \"$1\"|" "$work/chart/values.yaml"
    # As part of the tag: the value `digest` would override a tag that the user sets.
    for pin in $pins; do
        name=${pin%@*}
        sed -i "s|\({repository: ${name%:*}, tag: \)${name##*:},|\1\"${name##*:}@${pin#*@}\",|" "$work/chart/values.yaml"
    done
    if [ -n "${RUNBOOK_URL-}" ]; then
        [[ $RUNBOOK_URL =~ ^https?://[A-Za-z0-9._~:/%+@-]+$ ]] || fail "RUNBOOK_URL: '$RUNBOOK_URL' is not a URL without a query"
        sed -i "s|^  runbook: \"\"|  runbook: \"$RUNBOOK_URL\"|" "$work/chart/values.yaml"
    fi
    helm package "$work/chart" --version "$version" --app-version "$version" --destination "$2" >/dev/null
}

# install_plugin PROGRAM DIRECTORY: kubectl completes the plugin's arguments by running the link.
install_plugin() {
    install -D "$1" "$2/kubectl-rds"
    ln -sf kubectl-rds "$2/kubectl_complete-rds"
}
