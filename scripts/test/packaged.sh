# shellcheck shell=bash
# Installs programs of the long suites from conda-forge, once for this user. Source it.

# packaged NAME PACKAGE…: prints the directory of their programs.
packaged() {
  local prefix
  prefix=$HOME/.cache/tailwater/tools/$1-$(cksum <<<"$*" | cut -d' ' -f1)
  if [[ ! -e $prefix/installed ]]; then
    command -v micromamba >/dev/null || { echo "micromamba is needed to install ${*:2}" >&2 && return 1; }
    # An installation may have been cut short.
    rm -rf "$prefix"
    micromamba create -q -y -p "$prefix" --override-channels -c conda-forge "${@:2}" >&2 || return
    touch "$prefix/installed"
  fi
  echo "$prefix/bin"
}

packaged_kubernetes() { packaged kubernetes kubernetes-{server,node,client}=1.34 coredns; }
