# Runs the Helm chart on kind every week. The test's own node needs cgroup v1, which these runners lack.
name: chart
on:
  schedule:
    - cron: '29 3 * * 0'
  workflow_dispatch:
permissions:
  contents: read
jobs:
  kind:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    env:
      TEST_NO_SKIPS: '1'
      CARGO_INCREMENTAL: '0'
      TEST_KUBECONFIG: /tmp/kind.conf
      TEST_LOAD_IMAGE: kind load image-archive
    steps:
      - uses: actions/checkout@v5
        with:
          # The test upgrades from the last release's program and chart, which it builds from the history.
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cache/tailwater
            ~/.cargo/registry
            target
          key: chart-${{ hashFiles('rust-toolchain.toml', 'Cargo.*', 'scripts/rocksdb.sh', 'scripts/tool.sh') }}
      # The test takes Helm, kubectl and MinIO from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: rustup toolchain install
      - run: kind create cluster --kubeconfig "$TEST_KUBECONFIG" --wait 5m
      - run: make test-chart
