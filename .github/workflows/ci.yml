# Runs the lints and all tests for each pull request, for main, and before a release.
name: ci
on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
permissions:
  contents: read
jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.95.0-bookworm
      # Tests mount small disks, and make networks of their own.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build the released programs from the history.
          fetch-depth: 0
      - uses: actions/cache@v4
        with:
          # RocksDB, the tools, etcd and the released programs.
          path: |
            ~/.cache/tailwater
            ~/.cache/tailwater-ci/target/reference
          key: ci-${{ hashFiles('Cargo.lock', 'scripts/rocksdb.sh', 'scripts/tool.sh', 'tests/etcd/go.mod', 'tests/upgrade/build.sh', 'tests/upgrade/releases.txt') }}
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run
