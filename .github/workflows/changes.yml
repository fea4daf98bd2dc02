name: changes

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: changes-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gates:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1-bookworm
      # The gates create namespaces and loop devices, and wait for processes whose parent has ended.
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          # The gates compare with earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          gates: "true"
      - run: .ci/run

  smoke:
    strategy:
      fail-fast: false
      matrix:
        machine: [macos-15, ubuntu-24.04-arm]
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/smoke
