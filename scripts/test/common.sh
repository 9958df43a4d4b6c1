# shellcheck shell=bash
# What the scripts that build and run tests share. Source it.

# Go reuses a compiled package only if the flags are the same, so all builds take them from here. Stack traces need
# no debug information.
if command -v go >/dev/null && [[ ${GOFLAGS:-} != *-dwarf=false* ]]; then
  GOFLAGS="$(go env GOFLAGS) -trimpath -gcflags=all=-dwarf=false -ldflags=-s"
  export GOFLAGS CGO_ENABLED=0
fi

# go_compile ARGUMENTS…: runs a go command that only compiles. The compiler is faster if it collects less garbage.
go_compile() { GOGC=400 go "$@"; }

# left_out TEXT: reports a skipped test, as `left_out` of crates/testkit does. Fails with CI=true.
left_out() {
  echo "LEFT OUT: $1" | tee -a "${TEST_REPORT:-/dev/null}" >&2
  [[ ${CI:-} != true ]]
}
