# One image for controllers, nodes and the certificates' Job. deploy/build builds it.
#
# Debian 12's Docker 20.10 and Podman 4.3 have to read this file, so it has no here-documents, and names images in full.

ARG RUST_VERSION=1.100
# The same Debian for building and running: the C library has to be no newer than where it runs.
ARG DEBIAN=bookworm
# Empty, or @ and a digest.
ARG RUST_PIN=""
ARG DEBIAN_PIN=""

# Runs on the builder's architecture, and compiles for the image's.
FROM --platform=$BUILDPLATFORM docker.io/library/rust:${RUST_VERSION}-${DEBIAN}${RUST_PIN} AS build
ARG TARGETARCH
WORKDIR /source
# The C compiler of the builder's own architecture is part of the base image.
RUN set -eu; \
    case "$TARGETARCH" in \
    amd64) target=x86_64-unknown-linux-gnu compiler=gcc-x86-64-linux-gnu ;; \
    arm64) target=aarch64-unknown-linux-gnu compiler=gcc-aarch64-linux-gnu ;; \
    *) echo "TARGETARCH=$TARGETARCH is not supported; use amd64 or arm64" >&2; exit 1 ;; \
    esac; \
    if [ "$(dpkg --print-architecture)" != "$TARGETARCH" ]; then \
        apt-get update; \
        apt-get install -y --no-install-recommends "$compiler" "libc6-dev-$TARGETARCH-cross"; \
    fi; \
    rustup target add "$target"; \
    echo "$target" >/target
ENV CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
    CC_aarch64_unknown_linux_gnu=aarch64-linux-gnu-gcc \
    CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER=x86_64-linux-gnu-gcc \
    CC_x86_64_unknown_linux_gnu=x86_64-linux-gnu-gcc \
    CARGO_PROFILE_RELEASE_STRIP=true
COPY . .
# What the programs print and report. Without it, they are named after a hash of their sources.
ARG VERSION=""
# Cargo's profile: `release` or `image`.
ARG PROFILE=release
# The image of `kubectl rds check` with its digest. Without it, the plugin names a tag.
ARG RDS_CSI_CHECK_IMAGE=""
ARG ONLY_PLUGIN=""
# Each architecture has its own caches: they are built at the same time, and Cargo's lock is not in `registry`.
RUN --mount=type=cache,target=/usr/local/cargo/registry,id=rds-csi-registry-${TARGETARCH},sharing=locked \
    --mount=type=cache,target=/source/target,id=rds-csi-target-${TARGETARCH},sharing=locked \
    RDS_CSI_VERSION=$VERSION deploy/compile

# For deploy/build and deploy/release.
FROM scratch AS programs
COPY --from=build /out/ /

# Podman 4.3 would keep the first stage's platform.
FROM --platform=$TARGETPLATFORM docker.io/library/debian:${DEBIAN}-slim${DEBIAN_PIN} AS files
RUN apt-get update && \
    apt-get install -y --no-install-recommends e2fsprogs kmod mount util-linux xfsprogs
COPY deploy/image-root /usr/local/bin/
COPY --from=build /out/rds-csi /out/
RUN image-root /image /out/rds-csi

FROM scratch
COPY --from=files /image /
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
# The node plugin sets runAsUser: 0 in its manifest.
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/rds-csi"]
