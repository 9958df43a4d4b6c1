# Builds and tests the manual's site, and publishes that of main. In the repository's settings, choose GitHub Actions
# as the source of Pages.
name: docs
on:
  pull_request:
    paths: &manual ['docs/**', '**.md', 'scripts/docs*', 'scripts/docs/**', 'tests/ui/**']
  push:
    branches: [main]
    paths: *manual
  workflow_dispatch:
permissions:
  contents: read
jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v5
        with:
          node-version-file: tests/clients/node/package.json
      # It spares compiling mdBook.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make docs
        env:
          SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.sha }}
      - run: tests/ui/run.sh manual
        env:
          TEST_NO_SKIPS: '1'
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/manual
  publish:
    if: github.ref == 'refs/heads/main'
    needs: build
    runs-on: ubuntu-24.04
    concurrency: pages
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
