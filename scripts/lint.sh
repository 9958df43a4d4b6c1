#!/usr/bin/env bash
# `make lint`: formatting, lints, documentation and the rules for dependencies. Warnings are errors.
# Go, Python and shell are checked in every file that scripts/lint-exempt.txt doesn't list.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/test/steps.sh
exempt=scripts/lint-exempt.txt

# find_files PATTERN: sets `files` to the matching files that aren't exempt. Fails if there are none.
find_files() {
  mapfile -t files < <(
    find . \( -name .git -o -name target -o -name node_modules -o -name '.venv*' \) -prune -o -type f -name "$1" -printf '%P\n' |
      grep -vxFf "$exempt" | sort
  )
  ((${#files[@]}))
}

lint_dependencies() {
  scripts/tool.sh cargo-deny || { left_out 'the rules for dependencies (no cargo-deny)'; return; }
  # The advisories need their database, so .github/workflows/advisories.yml checks them.
  cargo fetch -q --locked && cargo deny --frozen --log-level error check bans licenses sources
}

lint_shell() {
  command -v shellcheck >/dev/null || { left_out 'the lints of shell scripts (no shellcheck)'; return; }
  find_files '*.sh'
  shellcheck --external-sources .ci/run "${files[@]}"
}

lint_python() {
  find_files '*.py' || return 0
  if ! scripts/tool.sh ruff || ! scripts/tool.sh mypy; then
    left_out 'the lints of Python (no ruff or mypy)'
    return
  fi
  ruff format --no-cache --line-length 120 --diff "${files[@]}" && ruff check --no-cache "${files[@]}" || return
  # Tests need no type annotations.
  mapfile -t files < <(printf '%s\n' "${files[@]}" | grep -vE '(^|/)tests/')
  ((${#files[@]} == 0)) || mypy --strict --follow-imports=silent --cache-dir=/dev/null "${files[@]}"
}

lint_go() {
  find_files '*.go' || return 0
  command -v go >/dev/null || { left_out 'the lints of Go (Go is not installed)'; return; }
  local folder
  leave_kubernetes_unoptimised
  # Any output is a finding. vet reads whole packages, so its findings in exempt files are dropped.
  if grep . <(
    gofmt -d "${files[@]}" 2>&1
    dirname "${files[@]}" | sort -u | while read -r folder; do
      go_compile -C "$folder" vet . 2>&1 | sed -E "/^(#|go: downloading) /d; s|^(\./)?|$folder/|" | grep -vFf "$exempt"
    done
  ); then return 1; fi
}

check 'lint: rustfmt' 15 cargo fmt --all -- --check
check 'lint: shell' 10 lint_shell
check 'lint: Python' 60 lint_python
check 'lint: Go' 360 lint_go
check 'lint: dependencies' 40 lint_dependencies
step 'lint: clippy' 300 cargo clippy -q --locked --workspace --all-targets -- -D warnings
# The other steps have the features of the whole workspace. Users build this package alone.
check 'lint: the features of a release' 120 cargo check -q --locked -p tailwater
check 'lint: rustdoc' 90 env RUSTDOCFLAGS='-D warnings' cargo doc -q --workspace --no-deps --document-private-items
