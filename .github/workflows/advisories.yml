# Looks for known vulnerabilities in the dependencies. An advisory can appear without a commit, so this also runs daily.
name: advisories
on:
  pull_request:
    paths: [Cargo.lock, deny.toml]
  schedule:
    - cron: '17 5 * * *'
  workflow_call:
permissions:
  contents: read
jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install
      - run: scripts/tool.sh cargo-deny
      - run: PATH="$HOME/.cache/tailwater/bin:$PATH" cargo deny --locked check advisories
