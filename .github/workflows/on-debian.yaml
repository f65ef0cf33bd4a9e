# Runs a command as root on Debian 12, which tests/all and tests/long need.
name: on Debian

on:
  workflow_call:
    inputs:
      command: {type: string, required: true}
      minutes: {type: number, required: true}
      # The part of tests/long whose records are kept.
      part: {type: string, default: ""}

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # For loop devices, mounts and network namespaces. --init reaps orphaned processes. /tmp is a volume, as the
      # container's overlayfs cannot hold the upper layer of another one.
      options: --privileged --init --volume /dev:/dev --volume /tmp
    steps:
      - uses: actions/checkout@v4
        # The upgrade tests build the releases from the history.
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: actions/setup-go@v5
        with: {go-version: "1.27", cache: false}
      - uses: mamba-org/setup-micromamba@v2
        if: inputs.part != ''
        with: {micromamba-binary-path: /usr/local/bin/micromamba, init-shell: none}
      - name: ${{ inputs.command }}
        # On the step, so that the record of a part that hangs is kept.
        timeout-minutes: ${{ inputs.minutes }}
        env:
          COMMAND: ${{ inputs.command }}
        run: |
          git config --global --add safe.directory "$PWD"
          # The image has no package lists, in which tests/vm/prepare finds the mirror.
          apt-get update
          sh -c "$COMMAND"
      - uses: actions/upload-artifact@v4
        if: always() && inputs.part != ''
        with:
          name: result-${{ inputs.part }}-${{ github.run_attempt }}
          path: tests/results/${{ inputs.part }}
          if-no-files-found: ignore
