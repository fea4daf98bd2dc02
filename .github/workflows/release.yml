name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write
  packages: write

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # Debian 12 determines the oldest glibc that the programs run on.
    container: rust:1-bookworm
    env:
      REPOSITORY_URL: ${{ github.server_url }}/${{ github.repository }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: |
          apt-get update
          apt-get install -y --no-install-recommends dpkg-dev umoci jq skopeo gh \
            crossbuild-essential-arm64 qemu-user
          rustup target add aarch64-unknown-linux-gnu
      - run: server/dist/release
      - run: .ci/smoke target/release-lto
      - run: server/dist/publish target/release-files
        env:
          GH_TOKEN: ${{ github.token }}
          IMAGE: ghcr.io/${{ github.repository }}
          REGISTRY_USER: ${{ github.actor }}
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
