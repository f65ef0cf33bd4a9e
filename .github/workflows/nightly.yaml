# Runs each suite and search of tests/long every night. The run's artifact `results-ATTEMPT` has the records; CONTRIBUTING.md says how to commit them.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        part: [policy, doc, alerts, programs, scenarios, page, vm, pair, setup, setup-pair, kubernetes, whole, traits, guests, suite, recovery, backups, pools, packages, engines, oldest, advisories, properties, seeds, bugs, soak, fuzz, speed, kernel, kernel-io, mirror, faults, upkeep]
    uses: ./.github/workflows/on-debian.yaml
    with:
      command: tests/long ${{ matrix.part }}
      minutes: 300
      part: ${{ matrix.part }}

  results:
    needs: long
    if: always()
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/upload-artifact/merge@v4
        with: {name: "results-${{ github.run_attempt }}", pattern: "result-*"}
