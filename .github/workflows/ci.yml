# Runs the lints and all tests for each pull request, for main, and before a release. .ci/run does the same on one machine.
name: ci
on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
permissions:
  contents: read
jobs:
  make:
    strategy:
      fail-fast: false
      matrix:
        target: [lint, test, test-rest]
    runs-on: ubuntu-24.04
    # Without a cache, test-rest also builds the last release.
    timeout-minutes: 150
    container:
      image: rust:1.100.1-bookworm
      # Tests mount small disks, make networks of their own, and keep their data in /dev/shm.
      options: --privileged --init --shm-size=4g
    env:
      TEST_NO_SKIPS: '1'
    steps:
      - name: Install git and make
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends ca-certificates git make zstd
          git config --global --add safe.directory "$PWD"
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build the last release from the history.
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v5
        with:
          node-version-file: tests/clients/node/package.json
      - uses: actions/cache/restore@v5
        id: cache
        with:
          # RocksDB and the tools, Go's modules and builds, and Rust's, with etcd and the last release.
          path: &cached |
            ~/.cache/tailwater
            ~/.cache/go-build
            ~/go/pkg/mod
            /usr/local/cargo/registry
            target
          key: ${{ matrix.target }}-${{ hashFiles('rust-toolchain.toml', 'scripts/tool.sh') }}-${{ hashFiles('Cargo.*', 'tests/**/go.sum', 'scripts/rocksdb.sh', 'tests/upgrade/releases.txt') }}
          restore-keys: ${{ matrix.target }}-${{ hashFiles('rust-toolchain.toml', 'scripts/tool.sh') }}-
      - name: Install the tools
        run: make prepare-lint prepare-tests
      - run: make ${{ matrix.target }}
      - name: Keep the cache small
        if: ${{ !cancelled() }}
        run: rm -rf target/debug/incremental
      - uses: actions/cache/save@v5
        if: ${{ !cancelled() && steps.cache.outputs.cache-hit != 'true' }}
        with:
          path: *cached
          # A failed run may have built only a part, so it leaves the exact key to a later run.
          key: ${{ steps.cache.outputs.cache-primary-key }}${{ job.status != 'success' && '-partial' || '' }}
