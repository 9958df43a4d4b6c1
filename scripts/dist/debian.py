"""The Debian package: where things lie in it. Its scripts and description are in deploy/debian."""

import hashlib
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import archives
from archives import Entry

DOCUMENTS = "usr/share/doc/tailwater"
# Files that an administrator changes, by where they come from.
SETTINGS = {
    "deploy/systemd/tailwater.env": "etc/tailwater/tailwater.env",
    "deploy/systemd/fanout.env": "etc/tailwater/fanout.env",
}
# Other files that the units need, by where they come from.
HELPERS = {
    "deploy/systemd/adopt-data.sh": "usr/lib/tailwater/adopt-data.sh",
    "deploy/systemd/tailwater.preset": "usr/lib/systemd/system-preset/90-tailwater.preset",
}


def unit(entry: Entry) -> Entry:
    """A unit, where systemd looks for those of packages."""
    return Entry(f"usr/lib/systemd/system/{Path(entry.path).name}", entry.content)


def named(entry: Entry) -> Entry:
    """Debian has an etcdctl of its own, and two packages can't have a file of one name."""
    path = Path(entry.path)
    if "etcdctl" not in path.name:
        return replace(entry, path=f"usr/share/{path}")
    if path.parts[0] == "man":
        return replace(entry, path=f"usr/share/man/man1/tailwater-{path.name}")
    return replace(entry, path=f"usr/lib/tailwater/{path}")


def package(
    binary: Entry,
    names: Iterable[str],
    share: Iterable[Entry],
    papers: Iterable[Entry],
    version: str,
    architecture: str,
    time: int,
) -> bytes:
    """The package of `binary`. It goes by its other `names` in a folder of their own."""
    files = [replace(binary, path="usr/bin/tailwater")]
    files += [Entry(f"usr/lib/tailwater/{name}", link="../../bin/tailwater", mode=0o777) for name in names]
    files += [named(entry) for entry in share]
    for entry in papers:
        # Debian's name for the file with all licences.
        name = "copyright" if entry.path == "LICENSES.txt" else entry.path
        files.append(replace(entry, path=f"{DOCUMENTS}/{name}"))
        if entry.path.endswith(".service"):
            files.append(unit(entry))
        if path := (SETTINGS | HELPERS).get(entry.path):
            files.append(replace(entry, path=path))
    files = [compressed(entry) for entry in files]

    size = sum(len(entry.content or b"") for entry in files) // 1024
    described = Path("deploy/debian/control").read_text()
    head = f"Package: tailwater\nVersion: {version}\nArchitecture: {architecture}\nInstalled-Size: {size}\n"
    sums = sorted((entry.path, hashlib.md5(entry.content).hexdigest()) for entry in files if entry.content is not None)
    control = [
        Entry("control", (head + described).encode()),
        Entry("conffiles", "".join(f"/{path}\n" for path in sorted(SETTINGS.values())).encode()),
        Entry(
            "md5sums", "".join(f"{digest}  {path}\n" for path, digest in sums if path not in SETTINGS.values()).encode()
        ),
        *(archives.read(Path("deploy/debian", name), name) for name in ("postinst", "prerm", "postrm")),
    ]
    return archives.debian_package(control, files, time)


def compressed(entry: Entry) -> Entry:
    """Manual pages lie compressed in Debian."""
    if "/man/man1/" not in entry.path or entry.content is None:
        return entry
    return replace(entry, path=f"{entry.path}.gz", content=archives.compress(entry.content))
