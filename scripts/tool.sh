#!/usr/bin/env bash
# Installs a tool of the tests, the lints or the manual for this user, in ~/.cache/tailwater/bin, unless it is on PATH.
# Usage: tool.sh cargo-nextest | cargo-deny | cargo-semver-checks | mdbook | ruff | mypy
set -euo pipefail
name=${1:?usage: tool.sh cargo-nextest | cargo-deny | cargo-semver-checks | mdbook | ruff | mypy}
cache=$HOME/.cache/tailwater
if PATH=$cache/bin:$PATH command -v "$name" >/dev/null; then exit 0; fi
prefix=$cache/tools/$name

from_conda() {
  command -v micromamba >/dev/null && micromamba create -q -y -p "$prefix" --override-channels -c conda-forge "$name=$1" >/dev/null
}
from_makers() {
  local platform=linux
  [[ $name == cargo-nextest ]] || return
  if [[ $(uname -m) == aarch64 ]]; then platform=linux-arm; fi
  mkdir -p "$prefix/bin"
  curl --proto '=https' -LsSf "https://get.nexte.st/$1/$platform" | tar -xz -C "$prefix/bin" && "$prefix/bin/$name" --version >&2
}
from_crates() {
  echo "compiling $name, which takes several minutes; micromamba would download it instead ..." >&2
  env -u CARGO_TARGET_DIR cargo install -q --force --locked --debug --root "$prefix" "$name@$1"
}
from_pypi() { python3 -m venv "$prefix" && "$prefix/bin/pip" -q --disable-pip-version-check install "$name==$1"; }

case $name in
  cargo-nextest) version=0.9.132 ;;
  cargo-deny) version=0.19.0 ;;
  cargo-semver-checks) version=0.52.0 ;;
  mdbook) version=0.5.2 ;;
  ruff) version=0.17.8 ;;
  mypy) version=2.5.0 ;;
  *) echo "$0: $name is not one of the tools" >&2 && exit 2 ;;
esac
echo "installing $name $version for this user ..." >&2
# An installation may have been cut short.
rm -rf "$prefix"
if [[ $name == cargo-* || $name == mdbook ]]; then
  from_conda "$version" || from_makers "$version" || from_crates "$version"
else
  from_pypi "$version"
fi
mkdir -p "$cache/bin"
ln -sf "$prefix/bin/$name" "$cache/bin/"
