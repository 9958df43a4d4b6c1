# Makes and publishes the files of a release when a tag such as v0.6.0 is pushed. `make dist` makes them on any
# Debian 12, too. Each architecture has a runner of its own kind, because the compiler is trained by running the program.
#
# To have the checksums signed, make a key pair with `minisign -G -W`, put the contents of its secret file into the
# repository's secret MINISIGN_SECRET_KEY, and the public key into README.md. Without that secret nothing is signed.
name: release
on:
  push:
    tags: ['v*']
jobs:
  ci:
    uses: ./.github/workflows/ci.yml
  advisories:
    uses: ./.github/workflows/advisories.yml
  make:
    needs: [ci, advisories]
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    permissions:
      contents: read
    container:
      image: rust:1.100.1-bookworm
      # scripts/dist-try.sh tries each file in a network of its own.
      options: --privileged
    steps:
      - uses: actions/checkout@v5
      - name: The tag names the version
        run: |
          git config --global --add safe.directory "$PWD"
          version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
          [ "$GITHUB_REF_NAME" = "v$version" ] || { echo "the tag is $GITHUB_REF_NAME, the version $version"; exit 1; }
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Tools
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends iproute2 openssl
          rustup component add llvm-tools
      - run: make dist ARCHITECTURES=${{ matrix.architecture }}
      - run: scripts/dist-try.sh target/dist
      - uses: actions/upload-artifact@v6
        with:
          name: dist-${{ matrix.architecture }}
          path: target/dist
  publish:
    needs: make
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: dist-*
          path: made
      - name: Join the files and their checksums
        run: |
          mkdir dist
          cp made/*/tailwater* dist/
          sort --key=2 made/*/SHA256SUMS >dist/SHA256SUMS
          cd dist && sha256sum --check --quiet SHA256SUMS
      - name: Sign the checksums
        env:
          MINISIGN_SECRET_KEY: ${{ secrets.MINISIGN_SECRET_KEY }}
        run: |
          if [ -z "$MINISIGN_SECRET_KEY" ]; then echo 'there is no key: SHA256SUMS stays unsigned'; exit; fi
          sudo apt-get update && sudo apt-get install --yes minisign
          key=$(mktemp)
          printf '%s\n' "$MINISIGN_SECRET_KEY" >"$key"
          minisign -S -s "$key" -m dist/SHA256SUMS
          rm "$key"
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag --notes 'What changed is in CHANGELOG.md.'
