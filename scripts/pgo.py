#!/usr/bin/env python3
"""Builds a release with profile-guided optimisation (PGO).

    pgo.py TARGET_TRIPLE           trains on this machine, which must be able to run that program
    pgo.py TARGET_TRIPLE PROFILE   takes the profile of an earlier training of the same commit

To train, the server is compiled twice. The first build counts its branches during some loads, and the second uses those
counts. The results are `tailwater` and its profile `tailwater.profdata`, in $CARGO_TARGET_DIR/TARGET_TRIPLE/release.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from pgo_training import BUSY_LOADS, LIGHT_LOADS, train

TARGET_DIR = Path(os.environ.get("CARGO_TARGET_DIR", "target")).resolve()
# The light loads make about this many times fewer calls than the busy ones, but they matter as much.
LIGHT_WEIGHT = 30


def output_of(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def find_profdata() -> str:
    """Returns an llvm-profdata of the same LLVM as rustc's, since the format of the counts changes with it."""
    version = re.findall(r"LLVM version: (\d+)", output_of("rustc", "-vV"))[0]
    beside_rustc = Path(output_of("rustc", "--print=target-libdir").strip()).parent / "bin/llvm-profdata"
    for name in [str(beside_rustc), f"llvm-profdata-{version}"]:
        if found := shutil.which(name):
            return found
    sys.exit(
        f"profile-guided optimisation needs llvm-profdata-{version}: run `rustup component add llvm-tools`, "
        f"or install llvm-tools={version} from conda-forge. PGO=0 builds without it."
    )


def build(triple: str, *added: str) -> Path:
    encoded = os.environ.get("CARGO_ENCODED_RUSTFLAGS")
    flags = encoded.split("\x1f") if encoded else os.environ.get("RUSTFLAGS", "").split()
    variables = {**os.environ, "CARGO_ENCODED_RUSTFLAGS": "\x1f".join([*flags, *added])}
    command = ["cargo", "build", "--release", "--locked", "-p", "tailwater", "--target", triple]
    subprocess.run(command, check=True, env=variables)
    return TARGET_DIR / triple / "release/tailwater"


def make_profile(triple: str) -> bytes:
    profdata = find_profdata()
    if not shutil.which("openssl"):
        sys.exit("the training for profile-guided optimisation needs openssl. PGO=0 builds without it.")
    on_exit = Path(__file__).resolve().with_name("pgo-exit.c")
    counting = build(triple, "-Cprofile-generate", "-Clink-arg=-Wl,--wrap=_exit", f"-Clink-arg={on_exit}")
    print("training for about three minutes ...", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="tailwater-pgo-") as directory:
        work = Path(directory)
        light = [f"--weighted-input={LIGHT_WEIGHT},{file}" for file in train(counting, work / "light", LIGHT_LOADS)]
        busy = train(counting, work / "busy", BUSY_LOADS)
        # A sparse profile leaves out the functions that never ran. They are then optimised as usual, and not for size.
        output_of(profdata, "merge", "--sparse", "-o", work / "merged", *light, *busy)
        if "Maximum function count: 0" in output_of(profdata, "show", work / "merged"):
            sys.exit("the training left no counts")
        return (work / "merged").read_bytes()


def main(triple: str, given: Path | None) -> None:
    counts = given.read_bytes() if given else make_profile(triple)
    # Cargo compiles the dependencies again only if the flags change, so the name depends on the contents.
    profile = TARGET_DIR / f"pgo-{hashlib.sha256(counts).hexdigest()[:16]}.profdata"
    TARGET_DIR.mkdir(parents=True, exist_ok=True)
    profile.write_bytes(counts)
    # Cargo also hashes the flags into the paths of generated sources, which end up in the program. So for a release, the
    # flag has a directory that is the same on all machines, and dist/rustc.sh puts the real one in its place.
    named = Path(os.environ.get("DIST_TARGET_ALIAS", TARGET_DIR), profile.name)
    program = build(triple, f"-Cprofile-use={named}")
    program.with_suffix(".profdata").write_bytes(counts)


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    main(sys.argv[1], Path(sys.argv[2]) if len(sys.argv) == 3 else None)
