#!/usr/bin/env bash
# Cargo calls this instead of rustc when build.sh compiles a release. It keeps the names of this machine's directories out of
# the program, and links the program with what lies in $DIST_LINK. In RUSTFLAGS these paths would make cargo compile every
# crate again for each directory that the sources lie in.
set -eu
set -- "${@/#"-Cprofile-use=$DIST_TARGET_ALIAS/"/"-Cprofile-use=$CARGO_TARGET_DIR/"}"
case " $* " in
  *' --crate-name tailwater '*' --crate-type bin '*)
    set -- "$@" -L "native=$DIST_LINK" -C "link-arg=-B$DIST_LINK" -C "link-arg=$DIST_LINK/names.o"
    # rustc may name libstdc++ last, and it needs the others after it.
    set -- "$@" -C 'link-args=-Wl,--start-group -lstdc++ -lm -lgcc_eh -lgcc -lc -Wl,--end-group' ;;
esac
exec "$@" "--remap-path-prefix=$DIST_SOURCE=/tailwater" "--remap-path-prefix=$CARGO_TARGET_DIR=$DIST_TARGET_ALIAS" \
  "--remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=/cargo"
