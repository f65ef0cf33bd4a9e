# Builds and publishes a release when a tag such as v0.4.0 is pushed. deploy/release does the work.
#
# Once, a person has to:
# 1. create an account at an OCI registry, and a token that may push;
# 2. create the environment `release` in this repository, with the variables REGISTRY (HOST/ORGANIZATION) and REGISTRY_USER,
#    and the secret REGISTRY_TOKEN;
# 3. make the image and the chart public after the first push.
#
# For each release, a person has to:
# 1. follow "Release" in CONTRIBUTING.md: this workflow runs only `tests/long policy`, and needs the other parts' records in the tagged commit;
# 2. sign SHA256SUMS, add the signature to the draft, and publish it. The workflow has no signing key.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  release:
    runs-on: ubuntu-24.04
    environment: release
    env:
      REGISTRY: ${{ vars.REGISTRY }}
      RUNBOOK_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}/docs/troubleshooting.md
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: docker/setup-qemu-action@v3
      - uses: docker/setup-buildx-action@v3
      - name: Install tools
        run: |
          sudo apt-get update
          sudo apt-get install -y binutils-aarch64-linux-gnu
      # This verdict fails unless today's advisories were checked. The new record would make the checkout dirty.
      - name: Check the dependencies
        run: |
          tests/long policy
          tests/long --verdict
          git clean --force tests/results
      - name: Log in
        env:
          NAME: ${{ vars.REGISTRY_USER }}
          TOKEN: ${{ secrets.REGISTRY_TOKEN }}
        run: |
          : "${REGISTRY:?see the header of this workflow}"
          docker login "${REGISTRY%%/*}" --username "$NAME" --password-stdin <<<"$TOKEN"
          helm registry login "${REGISTRY%%/*}" --username "$NAME" --password-stdin <<<"$TOKEN"
      - run: deploy/release --push "$REGISTRY"
        env: {ACCEPT_PARTIAL: policy}
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --notes-file target/release-files/NOTES.md target/release-files/*
