# Untested: this workflow passes actionlint, but has never run on GitHub.
name: CI
on:
  push:
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-latest
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init
    env:
      # Overrides rust-toolchain.toml, which selects the newest stable release.
      RUSTUP_TOOLCHAIN: 1.95.0
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - run: .ci/${{ github.event_name == 'schedule' && 'weekly' || 'run' }}
