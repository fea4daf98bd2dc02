name: nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  gates:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          gates: "true"
      # Seeds that have failed are repeated every night until they pass.
      - uses: actions/cache/restore@v4
        with:
          path: target/ci/fresh_seeds/pending
          key: seeds-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: seeds-
      - run: .ci/run advisories fresh_seeds
      - if: always()
        uses: actions/cache/save@v4
        with:
          path: target/ci/fresh_seeds/pending
          key: seeds-${{ github.run_id }}-${{ github.run_attempt }}
