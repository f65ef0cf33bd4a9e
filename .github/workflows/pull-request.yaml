# Checks each pull request and each commit on main.
name: pull request

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # The first verdict: as a user without root, and without further tools.
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - run: rustup update stable
      - run: cargo test --profile quick --locked

  policy:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - run: rustup update stable
      - run: tests/long policy advisories

  all:
    uses: ./.github/workflows/on-debian.yaml
    with: {command: tests/all, minutes: 90}
