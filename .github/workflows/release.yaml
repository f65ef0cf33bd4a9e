# Builds and publishes a release when a tag such as v0.4.0 is pushed. deploy/release does the work.
#
# Once, a person has to:
# 1. create an account at an OCI registry, and a token that may push;
# 2. create the environment `release` in this repository, with the variables REGISTRY (HOST/ORGANIZATION) and REGISTRY_USER,
#    and the secret REGISTRY_TOKEN;
# 3. make the image and the chart public after the first push.
#
# For each release, a person has to:
# 1. follow "Release" in CONTRIBUTING.md: this workflow runs only the advisories and the gate, and needs the suites' records in the tagged commit;
# 2. sign SHA256SUMS, add the signature to the draft, and publish it. The workflow has no signing key.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

defaults:
  run:
    shell: bash

jobs:
  release:
    runs-on: ubuntu-24.04
    # As in on-debian.yaml, for the gate.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev --volume /tmp --volume /var/lib/containers
    environment: release
    env:
      REGISTRY: ${{ vars.REGISTRY }}
      RUNBOOK_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}/docs/troubleshooting.md
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: actions/setup-go@v5
        with: {go-version: "1.27", cache: false}
      - name: Install tools
        run: |
          git config --global --add safe.directory "$PWD"
          apt-get update
          apt-get install -y binutils-aarch64-linux-gnu binfmt-support gh jq podman qemu-user-static skopeo
          # The image for arm64 installs its packages in emulation.
          update-binfmts --enable qemu-aarch64
          tests/install-tool helm
      # A pass may remove old records, which would make the checkout dirty.
      - run: tests/long advisories && git checkout -- .
      - name: Log in
        env:
          NAME: ${{ vars.REGISTRY_USER }}
          TOKEN: ${{ secrets.REGISTRY_TOKEN }}
        run: |
          : "${REGISTRY:?see the header of this workflow}"
          podman login "${REGISTRY%%/*}" --username "$NAME" --password-stdin <<<"$TOKEN"
          target/tools/helm registry login "${REGISTRY%%/*}" --username "$NAME" --password-stdin <<<"$TOKEN"
      - run: deploy/release --push "$REGISTRY"
      - uses: actions/upload-artifact@v4
        if: failure()
        with: {name: results, path: tests/results}
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --notes-file target/release-files/NOTES.md target/release-files/*
