#!/usr/bin/env python3
"""Packs a program for one architecture: an archive, a Debian package, an image, and what is linked into it.

    scripts/dist/pack.py amd64|arm64 PROGRAM LINK DIRECTORY [SITE]

LINK has the C and C++ libraries that the program was linked with, DIRECTORY takes the files. SOURCE_DATE_EPOCH is their date.
SITE is the manual that `make docs` has built.
"""

import json
import os
import platform
import re
import subprocess
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import archives
import debian
import linked
import manual
from archives import Entry

ROOT = Path(__file__).resolve().parents[2]
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
# Names that the program goes by; see docs/reference/compatibility/tools.md.
NAMES = ("etcd", "etcdctl", "etcdutl")
# What the image's user owns, as deploy/rootfs.sh makes it, and the rights that count there.
OWNED = "var/lib/tailwater"
RIGHTS = {OWNED: 0o700, "tmp": 0o1777}


def tracked(*paths: str) -> list[Entry]:
    """The files of the repository below these paths."""
    names = linked.output("git", "ls-files", "-z", *paths).split("\0")
    return [archives.read(ROOT / name, name) for name in names if name]


def built_manual(site: Path) -> list[Entry]:
    """The files of the site."""
    return [archives.read(path, f"manual/{path.relative_to(site)}") for path in site.rglob("*") if path.is_file()]


def dockerfile() -> dict[str, object]:
    """What the last stage of deploy/Dockerfile says of how the image runs."""
    stage = (ROOT / "deploy/Dockerfile").read_text().rpartition("\nFROM ")[2]
    said = dict(re.findall(r"^(ENV|USER|WORKDIR|EXPOSE|ENTRYPOINT) (.*)$", stage, re.MULTILINE))
    return {
        "User": said["USER"],
        "Env": [said["ENV"]],
        "WorkingDir": said["WORKDIR"],
        "ExposedPorts": {f"{port}/tcp": {} for port in said["EXPOSE"].split()},
        "Entrypoint": json.loads(said["ENTRYPOINT"]),
    }


def image_root(program: Path) -> list[Entry]:
    """The root filesystem that deploy/rootfs.sh makes."""
    user = int(str(dockerfile()["User"]).partition(":")[0])
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder, "root")
        subprocess.run([ROOT / "deploy/rootfs.sh", "make", program, root], check=True)
        found = []
        for path in root.rglob("*"):
            entry = archives.read(path, str(path.relative_to(root)))
            mode, owner = RIGHTS.get(entry.path, entry.mode), user if entry.path == OWNED else 0
            found.append(Entry(entry.path, entry.content, entry.link, mode, owner))
        return found


def main(architecture: str, program: Path, link: Path, out: Path, site: Path | None = None) -> None:
    """Writes all files for one architecture."""
    os.chdir(ROOT)
    machine = MACHINES[architecture]
    target = f"{machine}-unknown-linux-gnu"
    runner = [] if platform.machine() == machine else [f"qemu-{machine}"]
    time = int(os.environ["SOURCE_DATE_EPOCH"])
    moment = datetime.fromtimestamp(time, UTC)
    created = moment.strftime("%Y-%m-%dT%H:%M:%SZ")
    commit = linked.output("git", "rev-parse", "HEAD").strip()

    parts = linked.everything(target, link)
    version = parts[0].version
    share = manual.entries(program, runner, version, moment.strftime("%Y-%m-%d"))
    bill = linked.bill(parts, target, commit, created)
    papers = [
        *tracked("README.md", "CHANGELOG.md", "LICENSE", "docs", "deploy"),
        *(built_manual(site) if site else []),
        Entry("LICENSES.txt", linked.licences(parts)),
        Entry("tailwater.cdx.json", bill),
    ]
    binary = Entry("bin/tailwater", program.read_bytes(), mode=0o755)

    name = f"tailwater-{version}-linux-{architecture}"
    links = [Entry(f"bin/{other}", link="tailwater", mode=0o777) for other in NAMES]
    archive = archives.tar([binary, *links, *archives.under("share", share), *papers], time, f"{name}/")
    package = debian.package(binary, NAMES, share, papers, version, architecture, time)
    image = archives.image(image_root(program), architecture, dockerfile(), f"tailwater:{version}", time, created)
    files = {
        f"{name}.tar.gz": archives.compress(archive),
        f"{name}.cdx.json": bill,
        f"tailwater_{version}_{architecture}.deb": package,
        f"tailwater-{version}-image-{architecture}.tar": image,
    }
    out.mkdir(parents=True, exist_ok=True)
    for file, content in files.items():
        (out / file).write_bytes(content)


if __name__ == "__main__":
    if len(sys.argv) not in (5, 6) or sys.argv[1] not in MACHINES:
        raise SystemExit(__doc__)
    main(sys.argv[1], *(Path(argument).resolve() for argument in sys.argv[2:]))
