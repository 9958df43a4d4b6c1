#!/usr/bin/env bash
# Checks that programs written for the last release's tailwater-client still compile.
set -euo pipefail
cd "$(dirname "$0")/../.."
source scripts/test/common.sh
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR PATH=$HOME/.cache/tailwater/bin:$PATH
read -r version commit < <(tail -n 1 tests/upgrade/releases.txt)
if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
  left_out "the client's API (the commit of $version isn't here)"
  exit 0
fi

# Before 1.0, a new version could break anything, so name a kind of release that may not.
scripts/tool.sh cargo-semver-checks
cargo semver-checks -p tailwater-client --baseline-rev "$commit" --release-type minor

# Compiles that release's examples in a copy of today's sources.
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
git ls-files -z | tar -c --null -T - | tar -x -C "$copy"
git archive "$commit" docs/start/clients.md crates/client/examples | tar -x --touch -C "$copy"
cd "$copy"
# cargo-semver-checks doesn't see items of other crates.
cat >>docs/start/clients.md <<'END'
```rust
use tailwater_client::{api::PutRequest, election::CampaignRequest, lock::LockRequest};
```
END
cargo test -q --locked -p tailwater-client --doc guide
cargo build -q --locked -p tailwater-client --examples
