# Runs a command as root on Debian 12, which tests/all and tests/long need.
name: on Debian

on:
  workflow_call:
    inputs:
      command: {type: string, required: true}
      minutes: {type: number, required: true}

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    container:
      image: rust:1.95-bookworm
      # For loop devices, mounts and network namespaces.
      options: --privileged --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        # The upgrade tests build the releases from the history.
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: actions/setup-go@v5
        with: {go-version: stable, cache: false}
      - name: ${{ inputs.command }}
        env:
          COMMAND: ${{ inputs.command }}
        run: |
          git config --global --add safe.directory "$PWD"
          sh -c "$COMMAND"
