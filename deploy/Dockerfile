# One image for controllers, nodes and the certificates' Job. deploy/build builds it; by hand, from the root of the tree:
#   version=$(deploy/version)
#   docker buildx build --platform linux/amd64,linux/arm64 -f deploy/Dockerfile --build-arg VERSION=$version \
#       -t REGISTRY/rds-csi:$version --push .

ARG RUST_VERSION=1.95
# The same Debian for building and running: the C library has to be no newer than where it runs.
ARG DEBIAN=bookworm

# Runs on the builder's architecture, and compiles for the image's.
FROM --platform=$BUILDPLATFORM rust:${RUST_VERSION}-${DEBIAN} AS source
ARG TARGETARCH
WORKDIR /source
RUN <<END
set -eu
case "$TARGETARCH" in
amd64) target=x86_64-unknown-linux-gnu compiler=gcc-x86-64-linux-gnu ;;
arm64) target=aarch64-unknown-linux-gnu compiler=gcc-aarch64-linux-gnu ;;
*) echo "TARGETARCH=$TARGETARCH is not supported; use amd64 or arm64" >&2; exit 1 ;;
esac
# The compiler of the builder's own architecture is part of the base image.
if [ "$(dpkg --print-architecture)" != "$TARGETARCH" ]; then
    apt-get update
    apt-get install -y --no-install-recommends "$compiler" "libc6-dev-$TARGETARCH-cross"
fi
rustup target add "$target"
echo "$target" >/target
END
ENV CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
    CC_aarch64_unknown_linux_gnu=aarch64-linux-gnu-gcc \
    CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER=x86_64-linux-gnu-gcc \
    CC_x86_64_unknown_linux_gnu=x86_64-linux-gnu-gcc \
    CARGO_PROFILE_IMAGE_STRIP=true
COPY . .
# What the programs print and report. Without it, they are named after a hash of their sources.
ARG VERSION=
ENV RDS_CSI_VERSION=$VERSION

# Each architecture has its own caches: they are built at the same time, and Cargo's lock is not in `registry`. Without the default
# feature `development`: no `dev`, `bench` and `simulator`.
FROM source AS build
ARG TARGETARCH
RUN --mount=type=cache,target=/usr/local/cargo/registry,id=rds-csi-registry-${TARGETARCH},sharing=locked \
    --mount=type=cache,target=/source/target,id=rds-csi-target-${TARGETARCH},sharing=locked <<END
set -eu
target=$(cat /target)
cargo build --profile image --locked --package rds-csi --no-default-features --target "$target"
install -D -m 0755 "target/$target/image/rds-csi" /out/rds-csi
END

# For the commands of `storage-server`, with any C library. Other commands may resolve a host name, which loads the machine's NSS
# modules and can crash a static program. So the image and the package keep the shared C library, which also gets Debian's updates.
# The flag applies to the last crate only, so nothing else is compiled again.
FROM build AS static
ARG TARGETARCH
RUN --mount=type=cache,target=/usr/local/cargo/registry,id=rds-csi-registry-${TARGETARCH},sharing=locked \
    --mount=type=cache,target=/source/target,id=rds-csi-target-${TARGETARCH},sharing=locked <<END
set -eu
target=$(cat /target)
cargo rustc --profile image --locked --package rds-csi --bin rds-csi --no-default-features --target "$target" -- \
    -C target-feature=+crt-static
install -m 0755 "target/$target/image/rds-csi" /out/rds-csi-static
END

# Static, so that it also starts where the C library is older.
FROM source AS build-plugin
# The image of `kubectl rds check` with its digest. Without it, the plugin names a tag.
ARG RDS_CSI_CHECK_IMAGE
ARG TARGETARCH
RUN --mount=type=cache,target=/usr/local/cargo/registry,id=rds-csi-registry-${TARGETARCH},sharing=locked \
    --mount=type=cache,target=/source/target,id=rds-csi-target-${TARGETARCH},sharing=locked <<END
set -eu
target=$(cat /target)
cargo rustc --profile image --locked --package kubectl-rds --bin kubectl-rds --target "$target" -- -C target-feature=+crt-static
install -D -m 0755 "target/$target/image/kubectl-rds" /out/kubectl-rds
END

# The programs alone, for deploy/build and deploy/release.
FROM scratch AS program
COPY --from=static /out/ /

FROM scratch AS plugin
COPY --from=build-plugin /out/ /

FROM debian:${DEBIAN}-slim AS files
RUN apt-get update && \
    apt-get install -y --no-install-recommends e2fsprogs kmod mount nftables util-linux xfsprogs
COPY deploy/image-root /usr/local/bin/
COPY --from=build /out/rds-csi /out/
RUN image-root /image /out/rds-csi

FROM scratch
COPY --from=files /image /
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
# The node plugin sets runAsUser: 0 in its manifest.
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/rds-csi"]
