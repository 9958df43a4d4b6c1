# shellcheck shell=bash
# What the scripts that build and run tests share. Source it.

# Go reuses a compiled package only if the flags are the same, so all builds take them from here. Stack traces need
# no debug information.
if command -v go >/dev/null && [[ ${GOFLAGS:-} != *-dwarf=false* ]]; then
  GOFLAGS="$(go env GOFLAGS) -trimpath -gcflags=all=-dwarf=false -ldflags=-s"
  export GOFLAGS CGO_ENABLED=0
fi

# leave_kubernetes_unoptimised: these modules are most of the Go code, and optimising them takes longer than the short
# forms of the suites run. The lints call this too, so that both use one build.
leave_kubernetes_unoptimised() {
  local modules
  for modules in k8s.io helm.sh sigs.k8s.io; do GOFLAGS+=" '-gcflags=$modules/...=-dwarf=false -N -l'"; done
}

# go_compile ARGUMENTS…: runs a go command that only compiles. The compiler is faster if it collects less garbage.
go_compile() { GOGC=400 go "$@"; }

# forget_settings: unsets the caller's settings for etcd, Tailwater and clouds, as `command` of crates/testkit does for the
# Rust tests. A suite calls it before it starts a program. Proxies stay, because the suites download packages.
forget_settings() {
  local name
  for name in $(compgen -e); do
    case $name in
      # The options of the suites.
      TAILWATER_BIN | TAILWATER_ENDPOINTS | ETCD_BIN | ETCD_DIR) ;;
      ETCD_* | ETCDCTL_* | TAILWATER_* | AWS_* | AZURE_* | GOOGLE_*) unset "$name" ;;
    esac
  done
}

# left_out TEXT: reports a skipped test, as `left_out` of crates/testkit does. Fails with TEST_NO_SKIPS=1.
left_out() {
  echo "LEFT OUT: $1" | tee -a "${TEST_REPORT:-/dev/null}" >&2
  [[ ${TEST_NO_SKIPS:-} != 1 ]]
}
