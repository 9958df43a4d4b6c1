#!/usr/bin/env python3
"""Checks that every item that a release has promised still has its path and signature in the working tree.

Usage: api.py [RELEASE...]

A release is a version or a commit from releases.txt. The default is all of them.

It reads rustdoc's JSON of both trees. Unlike cargo-semver-checks, it follows re-exports into the other crates.
As protobuf intends, generated messages may gain fields and variants. Those are listed, but don't fail the check.

The compiled dependencies and the JSON of each release are kept in the folder `api` of cargo's target directory.
"""

import fcntl
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "api"
SOURCE = CACHE / "source"

# Since this release, a new item that is hidden from the docs isn't promised. Earlier releases promised all public items.
HIDES_SINCE = "0.3.0"
# If a release seems to have fewer items, this script has misread the JSON.
ITEMS_MIN = 1000

# 0.1.1 made these breaks, and its changelog names them. Undoing them would break every later release.
ACCEPTED = {
    "0.1.0": {
        "tailwater_api::authpb::User has gained password_revision",
        "tailwater_consensus::ApplyError has gained OtherCell, TableRefused, WrongPhase",
        "tailwater_consensus::Auth: StructuralPartialEq is gone",
        "tailwater_consensus::ConsensusConfig has gained learners_max, skip_unreadable_entries, slow_apply, source_urls",
        "tailwater_consensus::ConsensusStatus has gained format_level",
        "tailwater_consensus::ProposeError has gained Mirror",
        "tailwater_consensus::StartError has gained Removed",
        "tailwater_consensus::raft_log::RaftLogConfig has gained accepts_damage, place_bytes",
        "tailwater_eventlog::AuthFacts has gained has_marks",
        "tailwater_eventlog::Cursor has gained term",
        "tailwater_eventlog::Fact has gained Cells",
        "tailwater_eventlog::Frame has gained term",
        "tailwater_fanout::MemberSource::new has another signature",
        "tailwater_fanout::ReadSnapshot has gained cells, past",
        "tailwater_tls::Stream has gained Local",
        "tailwater_transport::CoreWord has gained store_bytes",
        "tailwater_transport::Description has gained cells, first_peer_urls, turned_away",
        "tailwater_transport::NodeDescription has gained format_level, mirror",
        "tailwater_transport::NodeLoad.prefixes has another signature",
        "tailwater_transport::PortServer::serve has another signature",
        "tailwater_transport::RemoteSourceConfig has gained without_secrets",
    },
}


def releases():
    """Returns the commit of each version, oldest first."""
    lines = (ROOT / "tests/upgrade/releases.txt").read_text().splitlines()
    return dict(line.split() for line in lines if line and not line.startswith("#"))


def committed_files(commit):
    """Returns the content and the mode of each file of a commit."""
    packed = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        # A folder, or a link to one, has no content.
        opened = ((it, archive.extractfile(it)) for it in archive)
        return {it.name: (content.read(), it.mode) for it, content in opened if content}


def working_files():
    """Returns the content and the mode of each file in the working tree that git doesn't ignore."""
    listed = subprocess.check_output(["git", "ls-files", "-zco", "--exclude-standard"], cwd=ROOT, text=True)
    paths = {name: ROOT / name for name in listed.split("\0")}
    return {name: (path.read_bytes(), path.stat().st_mode) for name, path in paths.items() if path.is_file()}


def stage(files):
    """Makes SOURCE hold these files. Only those that differ are written, so cargo sees exactly what has changed."""
    # With one compiler and cargo's default profile, the trees share their dependencies, and nothing is optimised.
    manifest = re.sub(rb"(?ms)^\[profile\..*?(?=^\[|\Z)", b"", files["Cargo.toml"][0])
    toolchain = (ROOT / "rust-toolchain.toml").read_bytes()
    files = files | {"Cargo.toml": (manifest, 0o644), "rust-toolchain.toml": (toolchain, 0o644)}
    for path in list(SOURCE.rglob("*")):
        if path.is_file() and str(path.relative_to(SOURCE)) not in files:
            path.unlink()
    for name, (content, mode) in files.items():
        path = SOURCE / name
        if not path.is_file() or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        path.chmod(mode)


def documented(files):
    """Returns the JSON of each crate that can be published."""
    stage(files)
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=SOURCE))
    packages = [package for package in metadata["packages"] if package["publish"] != []]
    libraries = {
        it["name"]: package["name"] for package in packages for it in package["targets"] if "lib" in it["kind"]
    }
    # Only rustdoc sees the variable, because the build scripts of some dependencies react to it.
    rustdoc = CACHE / "rustdoc"
    rustdoc.write_text('#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc "$@"\n')
    rustdoc.chmod(0o755)
    env = os.environ | {
        "RUSTDOC": str(rustdoc),
        "RUSTDOCFLAGS": "-Zunstable-options --output-format=json --document-hidden-items --cap-lints=allow",
        "CARGO_TARGET_DIR": str(CACHE / "target"),
        "CARGO_INCREMENTAL": "0",
        "CARGO_PROFILE_DEV_DEBUG": "false",
        # Nothing is linked with RocksDB, so any folder keeps it from being compiled.
        "ROCKSDB_LIB_DIR": str(CACHE),
    }
    env.pop("ROCKSDB_STATIC", None)
    output = CACHE / "target/doc"
    shutil.rmtree(output, ignore_errors=True)
    selection = [f"--package={package}" for package in libraries.values()]
    subprocess.run(
        ["cargo", "doc", "-q", "--locked", "--lib", "--no-deps", *selection], cwd=SOURCE, env=env, check=True
    )
    return {name: json.loads((output / f"{name}.json").read_text()) for name in libraries}


def documented_release(commit):
    """Like `documented`, but reads each commit only once for each version of rustdoc."""
    rustdoc_version = subprocess.check_output(["rustdoc", "--version"], cwd=ROOT, text=True).split()[1]
    cached = CACHE / f"{commit}-{rustdoc_version}.json"
    if not cached.exists():
        print(f"reading the release {commit[:7]}, once ...", file=sys.stderr)
        partial = cached.with_suffix(".partial")
        partial.write_text(json.dumps(documented(committed_files(commit))))
        partial.rename(cached)
    return json.loads(cached.read_text())


def is_hidden(item):
    return {"other": "#[doc(hidden)]"} in item["attrs"]


class Api:
    def __init__(self, crates):
        self.crates = crates
        self.items = {}  # Each path with its crate and signature.
        self.shown = set()  # The paths that the docs show: no part of them is hidden.
        self.closed = {}  # The fields, variants or methods that users must list in full.
        self.paths = {}  # All public paths of an item.
        self.defined = {
            (*place["path"], place["kind"]): (name, int(id))
            for name, crate in crates.items()
            for id, place in crate["paths"].items()
            if place["crate_id"] == 0
        }
        for name, crate in crates.items():
            self.visit(name, crate["root"], name, is_shown=True)

    def resolve(self, crate, id):
        place = self.crates[crate]["paths"].get(str(id))
        return self.defined.get((*place["path"], place["kind"]), (crate, id)) if place else (crate, id)

    def item(self, crate, id):
        return self.crates[crate]["index"].get(str(id))

    def add(self, path, crate, signature, is_shown):
        self.items[path] = (crate, signature)
        if is_shown:
            self.shown.add(path)

    def visit(self, crate, id, path, is_shown, is_glob=False):
        crate, id = self.resolve(crate, id)
        self.paths.setdefault((crate, id), set()).add(path)
        item = self.item(crate, id)
        # The docs show what a glob re-exports, even from a hidden module.
        if item and is_hidden(item) and not is_glob:
            is_shown = False
        self.add(path, crate, None, is_shown)
        if not item:
            return
        [(kind, inner)] = item["inner"].items()
        if kind == "type_alias" and item["deprecation"]:
            # The old name of a renamed type.
            self.visit(crate, inner["type"]["resolved_path"]["id"], path, is_shown)
        elif kind in ("function", "struct_field", "type_alias"):
            self.items[path] = (crate, inner)
        elif kind in ("constant", "assoc_const", "static"):
            self.items[path] = (crate, inner["type"])
        elif kind in ("module", "trait", "struct", "enum", "variant"):
            self.visit_members(crate, item, kind, inner, path, is_shown)

    def visit_members(self, crate, item, kind, inner, path, is_shown):
        shape = next(iter(inner["kind"].values())) if isinstance(inner.get("kind"), dict) else []
        ids = shape["fields"] + [None] * shape["has_stripped_fields"] if isinstance(shape, dict) else shape
        members = [self.item(crate, id) for id in inner.get("items", inner.get("variants", ids))]
        if kind != "module" and all(members) and "non_exhaustive" not in item["attrs"]:
            self.closed[path] = {it["name"] for it in members if not it["inner"].get("function", {}).get("has_body")}
        for member in filter(None, members):
            self.visit_member(crate, member, path, is_shown)
        for id in inner.get("impls", []):
            self.visit_impl(crate, self.item(crate, id), path, is_shown)

    def visit_impl(self, crate, item, path, is_shown):
        block = item["inner"]["impl"]
        is_shown = is_shown and not is_hidden(item)
        if not block["trait"]:
            for member in filter(None, (self.item(crate, id) for id in block["items"])):
                self.visit_member(crate, member, path, is_shown)
        elif not block["is_negative"]:
            name = block["trait"]["path"].split("::")[-1]
            if name in ("Send", "Sync", "WritePlane") or not (block["is_synthetic"] or block["blanket_impl"]):
                self.add(f"{path}: {name}", crate, None, is_shown)

    def visit_member(self, crate, member, parent, is_shown):
        named = member["inner"].get("use", member)
        is_glob = named.get("is_glob", False)
        separator = "." if "struct_field" in member["inner"] else "::"
        path = parent if is_glob else parent + separator + named["name"]
        self.visit(crate, named["id"], path, is_shown and not is_hidden(member), is_glob)

    def signature(self, crate, value, released):
        """Drops the names of parameters, and names each type by a released path."""
        if isinstance(value, list):
            is_parameter = len(value) == 2 and isinstance(value[0], str)
            return [self.signature(crate, part, released) for part in value[is_parameter:]]
        if not isinstance(value, dict):
            return value
        if "id" in value:
            paths = self.paths.get(self.resolve(crate, value["id"]), set()) & released
            value = {
                "path": min(paths, default=value["path"].split("::")[-1]),
                "args": value["args"],
            }
        return {key: self.signature(crate, part, released) for key, part in value.items() if key != "has_body"}


def promises(versions):
    """Yields each of these releases with its API and the paths that it promises."""
    commits = releases()
    order = list(commits)
    earlier = set()
    for version in order[: max(map(order.index, versions)) + 1]:
        api = Api(documented_release(commits[version]))
        promised = set(api.items)
        if order.index(version) >= order.index(HIDES_SINCE):
            promised &= api.shown | earlier
        earlier |= promised
        if version in versions:
            yield version, api, promised


def find_breaks(old, new, promised):
    breaks = []
    for path in sorted(promised):
        if path not in new.items:
            breaks.append(f"{path} is gone")
        elif old.signature(*old.items[path], promised) != new.signature(*new.items[path], promised):
            breaks.append(f"{path} has another signature")
        elif path in old.closed and (gained := new.closed.get(path, {"private fields"}) - old.closed[path]):
            change = f"{path} has gained {', '.join(sorted(gained))}"
            if any("::v1::" in it for paths in old.paths.values() if path in paths for it in paths):
                print(f"generated: {change}")
            else:
                breaks.append(change)
    return breaks


def check(version, old, new, promised):
    """Prints the breaks against one release, and returns whether all of them are accepted."""
    if len(promised) < ITEMS_MIN:
        sys.exit(f"only {len(promised)} items of {version} were found: has rustdoc's JSON changed?")
    found = find_breaks(old, new, promised)
    breaks = [it for it in found if it not in ACCEPTED.get(version, ())]
    for it in breaks:
        print(f"BREAK against {version}: {it}")
    print(
        f"{version}: {len(promised)} promised items, {len(old.items) - len(promised)} hidden ones skipped, "
        f"{len(found) - len(breaks)} accepted breaks, {len(breaks)} other breaks"
    )
    return not breaks


def version_of(release):
    for version, commit in releases().items():
        if release == version or (len(release) >= 7 and commit.startswith(release)):
            return version
    sys.exit(f"{release} is not in releases.txt\n\n{__doc__}")


def main():
    versions = [version_of(release) for release in sys.argv[1:]] or list(releases())
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(CACHE / "lock", "w") as lock:
        # All runs use SOURCE, so they take turns.
        fcntl.flock(lock, fcntl.LOCK_EX)
        released = list(promises(versions))
        new = Api(documented(working_files()))
    results = [check(version, old, new, promised) for version, old, promised in released]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
