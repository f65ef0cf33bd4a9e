# The differences between the container engines, for deploy/packaging.sh. `engine` is one of:
#
#   buildx   Docker with that plugin
#   docker   Docker 20.10 without it, which has BuildKit built in
#   classic  Docker 23 or newer without it, which has only its classic builder
#   podman
#
# ARCHITECTURES is a list such as amd64,arm64.
# shellcheck shell=bash disable=SC2034,SC2154

# Sets `engine`, and `client` to its command. Both are empty if none responds. ENGINE in the environment selects docker or podman.
find_engine() {
    engine=''
    [[ ${ENGINE-} =~ ^(docker|podman)?$ ]] || fail "ENGINE: $ENGINE is not supported; use docker or podman"
    for client in ${ENGINE:-docker podman}; do
        "$client" info >/dev/null 2>&1 || continue
        # The package podman-docker has a command `docker`.
        if [[ $client == podman || $(docker --version 2>/dev/null) == podman* || $(docker buildx version 2>&1) == *buildah* ]]; then
            engine=podman client=podman
        elif docker buildx version >/dev/null 2>&1; then
            engine=buildx
        elif [[ $(DOCKER_BUILDKIT=1 docker build --help 2>&1) == *--output* ]]; then
            engine=docker
        else
            engine=classic
        fi
        return
    done
    client=''
    [ -z "${ENGINE-}" ] || fail "ENGINE: $ENGINE does not respond; '$ENGINE info' shows why"
}

need_engine() {
    find_engine
    [ -n "$engine" ] || fail "neither Docker nor Podman responds; install docker.io or podman, or see why 'docker info' fails"
}

# check_engine OPTION ARCHITECTURES: fails if the engine cannot build an image for them.
check_engine() {
    case $engine:$2 in
    docker:*,* | classic:*,*) fail "$1: two architectures need docker buildx or Podman; install one, or give one architecture" ;;
    classic:*) [ "$2" = "$machine" ] || fail "$1: with this Docker, $2 needs the plugin buildx; install docker-buildx" ;;
    esac
}

# run_builder ARCHITECTURES OPTION...: only buildx takes several.
run_builder() {
    local options=(--build-arg "VERSION=$version" --build-arg "PROFILE=$profile" "${pin_flags[@]}"
        --platform "linux/${1//,/,linux/}" "${@:2}" .)
    case $engine in
    buildx) docker buildx build --file deploy/Dockerfile "${options[@]}" ;;
    docker) DOCKER_BUILDKIT=1 docker build --file deploy/Dockerfile "${options[@]}" ;;
    podman)
        # Podman 4.3 does not define these for FROM, and would compile in emulation.
        podman build --file deploy/Dockerfile --layers --build-arg "BUILDPLATFORM=linux/$machine" \
            --build-arg "TARGETPLATFORM=linux/$1" "${options[@]}"
        ;;
    classic)
        sed -E 's/--(mount|platform)=[^ ]+ //' deploy/Dockerfile >"$work/Dockerfile"
        DOCKER_BUILDKIT=0 docker build --file "$work/Dockerfile" --build-arg "TARGETARCH=$1" "${options[@]}"
        ;;
    esac
}

# export_programs ARCHITECTURE DIRECTORY [OPTION]...: writes what deploy/compile builds.
export_programs() {
    local container
    mkdir -p "$2"
    case $engine in
    buildx | docker) run_builder "$1" --target programs --output "type=local,dest=$2" "${@:3}" ;;
    podman | classic)
        run_builder "$1" --target programs --iidfile "$work/id" "${@:3}"
        container=$("$client" create "$(cat "$work/id")" none)
        "$client" export "$container" | tar -x -C "$2" --wildcards '*rds*'
        "$client" rm "$container" >/dev/null
        ;;
    esac
}

# write_with_podman ARCHITECTURES DESTINATION
write_with_podman() {
    local architecture images=() list=localhost/rds-csi-list:${work##*.} status=0
    for architecture in ${1//,/ }; do
        run_builder "$architecture" --iidfile "$work/id"
        images+=("containers-storage:$(sed 's/^sha256://' "$work/id")")
    done
    podman manifest create "$list" "${images[@]}" >/dev/null
    podman manifest push --all "$list" "$2" || status=$?
    podman manifest rm "$list" >/dev/null
    return $status
}

# save_image ARCHITECTURES NAME FILE: writes an OCI archive, or without buildx and Podman that of `docker save`.
save_image() {
    case $engine in
    buildx) run_builder "$1" --tag "$2" --output "type=oci,dest=$3" ;;
    podman) write_with_podman "$1" "oci-archive:$3:$2" ;;
    docker | classic)
        run_builder "$1" --tag "$2"
        docker save "$2" >"$3"
        ;;
    esac
}

# finds COMMAND... NAME: whether the command finds the image. An error that does not say "no such image" ends the script.
finds() {
    local absent=': not found$|manifest[ _]unknown|name[ _]unknown|(artifact|repository) [^ ]+ not found'
    "$@" >/dev/null 2>"$work/lookup" && return
    # The tag has only other architectures.
    grep -qiE 'no matching manifest|no match for platform|no image found in' "$work/lookup" && return
    if grep -qiE "$absent" "$work/lookup" || [ "${NEW_IMAGE-}" = "${!#}" ]; then return 1; fi
    cat "$work/lookup" >&2
    fail "cannot tell whether ${!#} exists, so it was not pushed; try again. Some registries deny access to a repository" \
        "that is not there yet: if you know that the tag is new, set NEW_IMAGE=${!#}"
}

is_pushed() {
    if [ "$engine" = buildx ]; then
        finds docker buildx imagetools inspect "$1"
    else
        finds "$client" pull --platform linux/amd64 "$1" || finds "$client" pull --platform linux/arm64 "$1"
    fi
}

# push_image ARCHITECTURES NAME: sets `pushed` to a sentence for the user. It never overwrites a tag, as nodes would then run
# different programs under one name. Only a release can have been pushed before.
push_image() {
    if [ "$version" = "$release" ] && is_pushed "$2"; then
        pushed="Not pushed: $2 exists, and is kept. For other architectures than it has, use another REGISTRY."
        is_image_kept=yes
        return
    fi
    is_image_kept=
    case $engine in
    buildx) run_builder "$1" --tag "$2" --push ;;
    podman) write_with_podman "$1" "docker://$2" ;;
    docker | classic)
        run_builder "$1" --tag "$2"
        docker push "$2"
        ;;
    esac
    pushed="Pushed: $2 for $1."
}

# push_chart ARCHIVE REGISTRY [PRESENT_PLACE]: follows push_image, and adds a sentence to `pushed`. Beside an image that was kept,
# the registry may have the release's chart, whose images are pinned.
push_chart() {
    if [ -n "$is_image_kept" ]; then
        pushed+=$'\n'"The registry's chart is kept too. If it has none of version $version, run: helm push $1 oci://$2/charts"
        return
    fi
    helm push "${3:-$1}" "oci://$2/charts" >&2 || return
    pushed+=$'\n'"The chart is oci://$2/charts/rds-csi --version $version."
}

# digest_of NAME: prints the digest that the tag has in its registry, for all architectures.
digest_of() {
    case $engine in
    buildx) docker buildx imagetools inspect "$1" | sed -n 's/^Digest: *//p' ;;
    docker | classic) docker pull "$1" | sed -n 's/^Digest: *//p' ;;
    podman) skopeo inspect --raw "docker://$1" | sha256sum | sed 's/^/sha256:/; s/ .*//' ;;
    esac
}
