#!/usr/bin/env bash
# Installs Go for this user, in ~/.cache/tailwater/go, from the module proxy: distributions often have one that is too old.
set -euo pipefail
cd "$(dirname "$0")/.."
version=$(sed -n 's/^go //p' tests/install/etcd/go.mod)
case $(uname -m) in x86_64) machine=amd64 ;; aarch64) machine=arm64 ;; *) exit 1 ;; esac
proxy=${GOPROXY:-https://proxy.golang.org}
out=$HOME/.cache/tailwater/go
mkdir -p "$(dirname "$out")"
work=$(mktemp -d "$out.XXXXXX")
trap 'rm -rf "$work"' EXIT

echo "installing Go $version for this user ..." >&2
name=golang.org/toolchain@v0.0.1-go$version.linux-$machine
curl -sSf -o "$work/go.zip" "${proxy%%[,|]*}/${name/@//@v/}.zip"
python3 -m zipfile -e "$work/go.zip" "$work"
# The proxy's archives have no rights.
chmod -R a+x "$work/$name/bin" "$work/$name/pkg/tool"
rm -rf "$out"
mv "$work/$name" "$out"
