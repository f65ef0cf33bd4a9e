# The registry and the engines of tests/engines/run, in its namespaces.
# shellcheck shell=bash disable=SC2154

oci=application/vnd.oci.image

# wait_for LOG COMMAND...: until the process that was started last responds.
wait_for() {
    local deadline=$((SECONDS + 120))
    until "${@:2}" >/dev/null 2>&1; do
        kill -0 $! 2>/dev/null && [ $SECONDS -lt $deadline ] || fail "'${*:2}' fails: $(tail "$1")"
        sleep 0.2
    done
}

# The engines get empty directories for their fixed paths, which also hides the machine's sockets.
isolate() {
    local path
    ip link set lo up
    for path in /run /dev/shm /etc/docker /etc/cni /opt/containerd /var/lib/{containers,cni}; do
        mount --mkdir -t tmpfs engines $path
    done
    unset "${!DOCKER_@}" "${!BUILDX_@}" "${!CONTAINER_@}" {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY XDG_RUNTIME_DIR
    export DOCKER_HOST=unix:///run/engines.sock DOCKER_CONFIG=$work/client HELM_CONFIG_HOME=$work/helm TMPDIR=$work/tmp
    mkdir -p "$TMPDIR" "$work/bin" "$DOCKER_CONFIG/cli-plugins"
    echo '{}' >"$DOCKER_CONFIG/config.json"
    PATH=$work/bin:$made/this/usr/bin:$made/this/usr/sbin:$PATH
}

# One registry has the names of all.
start_registry() {
    local names=(localhost registry.test registry-1.docker.io registry.k8s.io) alternatives
    echo "127.0.0.1 ${names[*]}" >"$work/hosts"
    mount --bind "$work/hosts" /etc/hosts
    export SSL_CERT_FILE=$work/registry.crt
    printf -v alternatives ',DNS:%s' "${names[@]}"
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=registry \
        -addext "subjectAltName=${alternatives#,}" -keyout "$work/registry.key" -out "$SSL_CERT_FILE" 2>/dev/null
    cat >"$work/registry.yaml" <<END
version: 0.1
storage: {filesystem: {rootdirectory: $work/registry}}
http: {addr: "127.0.0.1:443", tls: {certificate: $SSL_CERT_FILE, key: $work/registry.key}}
END
    docker-registry serve "$work/registry.yaml" >"$work/registry.log" 2>&1 &
    wait_for "$work/registry.log" request https://localhost/v2/
}

request() { curl --silent --show-error --fail --http1.1 --cacert "$SSL_CERT_FILE" "$@"; }

# upload REPOSITORY TYPE FILE [TAG]: prints the file's descriptor.
upload() {
    local digest location url=https://localhost/v2/$1
    digest=sha256:$(openssl sha256 -r "$3" | cut -d' ' -f1)
    case $2 in
    manifest* | index*) request --upload-file "$3" --header "Content-Type: $oci.$2" "$url/manifests/${4:-$digest}" ;;
    *)
        location=$(request --request POST --write-out '%header{location}' "$url/blobs/uploads/")
        request --upload-file "$3" "$location&digest=$digest"
        ;;
    esac
    printf '{"mediaType": "%s", "digest": "%s", "size": %d}\n' "$oci.$2" "$digest" "$(stat --format %s "$3")"
}

# publish NAME:TAG CONFIG LAYER...: adds the image with its digest to the file `published`. Both architectures have the programs of
# amd64, so that no build needs emulation. A file that deploy/image-root copies tells them apart.
publish() {
    local repository=${1%:*} layer common layers architecture config
    [[ $repository == */* ]] && repository=${repository#*/} || repository=library/$repository
    common=$(for layer in "${@:3}"; do upload "$repository" layer.v1.tar "$layer"; done | jq --slurp .)
    for architecture in amd64 arm64; do
        mkdir -p "$work/etc"
        echo "# $architecture" >"$work/etc/nsswitch.conf"
        tar -cf "$work/mark.tar" -C "$work" etc/nsswitch.conf
        layers=$(upload "$repository" layer.v1.tar "$work/mark.tar" | jq "$common + [.]")
        jq "{architecture: \"$architecture\", os: \"linux\", config: $2, created: (now | todate), history: map({created: (now | todate)}),
            rootfs: {type: \"layers\", diff_ids: map(.digest)}}" <<<"$layers" >"$work/config"
        config=$(upload "$repository" config.v1+json "$work/config")
        echo "{\"schemaVersion\": 2, \"mediaType\": \"$oci.manifest.v1+json\", \"config\": $config, \"layers\": $layers}" >"$work/manifest"
        upload "$repository" manifest.v1+json "$work/manifest" | jq ".platform = {architecture: \"$architecture\", os: \"linux\"}"
    done | jq --slurp "{schemaVersion: 2, mediaType: \"$oci.index.v1+json\", manifests: .}" >"$work/index"
    upload "$repository" index.v1+json "$work/index" "${1##*:}" | jq -r "\"$1@\" + .digest" >>"$work/published"
}

# publish_images [LAYER]: all images of others, with a further layer for `rust`. Those that are only pinned have one file.
publish_images() {
    local image rust debian path=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
    rust=$(sed -n 's/^ARG RUST_VERSION=//p' deploy/Dockerfile)
    debian=$(sed -n 's/^ARG DEBIAN=//p' deploy/Dockerfile)
    publish "rust:$rust-$debian" \
        "{Env: [\"PATH=/usr/local/cargo/bin:$path\", \"CARGO_HOME=/usr/local/cargo\", \"RUSTUP_HOME=/usr/local/rustup\"]}" \
        "$made"/{debian,rust}.tar "$@"
    publish "debian:$debian-slim" "{Env: [\"PATH=$path\"]}" "$made/debian.tar"
    tar -cf "$work/small.tar" LICENSE
    for image in $(grep -om1 'busybox:[0-9.]*' src/kubectl-rds/src/check/mod.rs) \
        $(sed -n 's/.*{repository: \([^,]*\), tag: \([^,]*\),.*/\1:\2/p' deploy/chart/values.yaml); do
        publish "$image" '{}' "$work/small.tar"
    done
}

# use_engine NAME: as deploy/engine.sh names them. Docker's clients share one daemon.
use_engine() {
    export ENGINE=docker
    rm -f "$work/bin/docker" "$DOCKER_CONFIG"/cli-plugins/*
    # The shell remembers where it found the previous client.
    hash -r
    case $1 in
    podman)
        export ENGINE=podman CONTAINERS_CONF=$work/containers.conf CONTAINERS_STORAGE_CONF=$work/storage.conf
        printf '[storage]\ndriver = "overlay"\nrunroot = "/run/containers"\ngraphroot = "%s"\n' "$work/podman" >"$CONTAINERS_STORAGE_CONF"
        printf '[containers]\nnetns = "host"\n[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "none"\n' >"$CONTAINERS_CONF"
        return
        ;;
    classic | buildx) ln -s "$made/next/usr/bin/docker" "$work/bin" ;;
    esac
    [ "$1" != buildx ] || ln -s "$made/next/usr/libexec/docker/cli-plugins/docker-buildx" "$DOCKER_CONFIG/cli-plugins"
    [ ! -e /run/docker.pid ] || return 0
    dockerd --host "$DOCKER_HOST" --data-root "$work/docker" --storage-driver overlay2 --iptables=false \
        --cgroup-parent /rds-csi-engines >"$work/dockerd.log" 2>&1 &
    wait_for "$work/dockerd.log" docker info
}

# In place of `docker buildx create --use`, which runs the same daemon from an image.
use_buildkit() {
    local address=unix:///run/buildkit.sock
    "$top/target/kubernetes/buildkitd" --addr $address --root "$work/buildkit" --containerd-worker=false --oci-worker-net=host \
        >"$work/buildkitd.log" 2>&1 &
    wait_for "$work/buildkitd.log" "$top/target/kubernetes/buildctl" --addr $address debug workers
    docker buildx create --use --driver remote $address
}
