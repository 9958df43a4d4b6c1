# Runs hundreds of fresh seeds in each simulated world, every night. A failure prints the command that replays its seed.
name: seeds
on:
  schedule:
    - cron: '43 2 * * *'
  workflow_dispatch:
permissions:
  contents: read
jobs:
  simulate:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.100.1-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cache/tailwater
            /usr/local/cargo/registry
            target
          key: seeds-${{ hashFiles('rust-toolchain.toml', 'Cargo.*', 'scripts/rocksdb.sh', 'scripts/tool.sh') }}
      - run: make test CRATE=sim
        env:
          ACCEPTANCE: '1'
          CARGO_INCREMENTAL: '0'
