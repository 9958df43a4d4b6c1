"""What is linked into the program: a bill of materials (CycloneDX 1.6) and the licences.

Crates are those that `cargo tree` names for the program and its machine type. The C and C++ sources inside of three of them,
Rust's standard library and the C and C++ libraries are parts of their own.
"""

import gzip
import json
import re
import subprocess
import uuid
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

PACKAGE = "tailwater"
LICENCE_FILES = re.compile(r"^(licen[cs]e|copying|copyright|notice|unlicense)", re.IGNORECASE)
# What the SPDX list calls the licences that crates write in older ways.
SPDX = {"MIT/Apache-2.0/BSD-3-Clause": "Apache-2.0 AND BSD-3-Clause AND MIT", "MPL-2.0+": "MPL-2.0"}


@dataclass
class Part:
    """Something that is linked. `texts` are the files with its licence, `source` says where its source is to be had, and
    `folder` where it lies on this machine."""

    name: str
    version: str
    purl: str
    licence: str
    source: str
    folder: Path = Path()
    texts: list[Path] = field(default_factory=list)
    checksum: str = ""
    depends_on: list[str] = field(default_factory=list)


def output(*command: str) -> str:
    """What a command prints."""
    return subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout.decode()


def licence_files(folder: Path) -> list[Path]:
    """The licences that lie beside sources."""
    return sorted(path for path in folder.iterdir() if path.is_file() and LICENCE_FILES.match(path.name))


def checksums(lock: Path) -> dict[tuple[str, str], str]:
    """The SHA-256 of each crate's archive, as Cargo.lock has it."""
    found = re.findall(r'name = "(.+)"\nversion = "(.+)"\nsource = .*\nchecksum = "(.+)"', lock.read_text())
    return {(name, version): checksum for name, version, checksum in found}


def crates(target: str) -> dict[str, Part]:
    """The crates in the program by their package URLs, the program's own first."""
    tree = output(
        "cargo", "tree", "--locked", "--package", PACKAGE, "--edges", "normal,no-proc-macro", "--target", target,
        "--prefix", "none", "--format", "{p}",
    )  # fmt: skip
    linked = {(words[0], words[1].removeprefix("v")) for words in map(str.split, tree.splitlines()) if words}
    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version", "1", "--filter-platform", target))
    sums = checksums(Path("Cargo.lock"))
    packages: dict[str, Any] = {
        package["id"]: package for package in metadata["packages"] if (package["name"], package["version"]) in linked
    }

    def purl(package: dict[str, Any]) -> str:
        return f"pkg:cargo/{package['name']}@{package['version'].replace('+', '%2B')}"

    # A crate without a text has that of its repository, which another crate from there may have.
    shared: dict[str, list[Path]] = {}
    for package in packages.values():
        texts = licence_files(Path(package["manifest_path"]).parent) if package["source"] else []
        shared[package["repository"]] = shared.get(package["repository"]) or texts
    found = {}
    for node in sorted(metadata["resolve"]["nodes"], key=lambda node: str(node["id"])):
        package = packages.get(node["id"])
        if package is None:
            continue
        name, version = package["name"], package["version"]
        licence = package["license"] or "NOASSERTION"
        used = [
            purl(packages[dependency["pkg"]])
            for dependency in node["deps"]
            if dependency["pkg"] in packages and any(kind["kind"] is None for kind in dependency["dep_kinds"])
        ]
        folder = Path(package["manifest_path"]).parent
        found[purl(package)] = Part(
            name=name,
            version=version,
            purl=purl(package),
            licence=SPDX.get(licence, re.sub(r" ?/ ?", " OR ", licence)),
            source=f"https://crates.io/crates/{name}/{version}" if package["source"] else "the source of Tailwater",
            folder=folder,
            texts=(licence_files(folder) or shared[package["repository"]]) if package["source"] else [],
            checksum=sums.get((name, version), ""),
            depends_on=sorted(set(used)),
        )
    return found


def only(parts: dict[str, Part], name: str) -> Part:
    """The crate of that name."""
    return next(part for part in parts.values() if part.name == name)


def bundled(parts: dict[str, Part]) -> list[Part]:
    """RocksDB, lz4 and AWS-LC, whose sources come inside of crates."""
    rocksdb_crate, lz4_crate = only(parts, "librocksdb-sys"), only(parts, "lz4-sys")
    rocksdb, lz4 = rocksdb_crate.folder / "rocksdb", lz4_crate.folder / "liblz4/lib"

    def version(header: Path, prefix: str, names: str) -> str:
        text = header.read_text()
        numbers = [re.search(rf"#define {prefix}_{name}\s+(\d+)", text) for name in names.split()]
        return ".".join(number[1] for number in numbers if number)

    of_rocksdb = version(rocksdb / "include/rocksdb/version.h", "ROCKSDB", "MAJOR MINOR PATCH")
    of_lz4 = version(lz4 / "lz4.h", "LZ4_VERSION", "MAJOR MINOR RELEASE")
    aws_lc_crate = only(parts, "aws-lc-sys")
    aws_lc = aws_lc_crate.folder / "aws-lc"
    of_aws_lc = re.findall(r'AWSLC_VERSION_NUMBER_STRING "(.+)"', (aws_lc / "include/openssl/base.h").read_text())[0]
    found = [
        Part(
            name="rocksdb",
            version=of_rocksdb,
            purl=f"pkg:github/facebook/rocksdb@v{of_rocksdb}",
            licence="Apache-2.0 AND BSD-3-Clause",
            source=f"{rocksdb_crate.source}, folder rocksdb",
            texts=[rocksdb / "LICENSE.Apache", rocksdb / "LICENSE.leveldb"],
        ),
        Part(
            name="lz4",
            version=of_lz4,
            purl=f"pkg:github/lz4/lz4@v{of_lz4}",
            licence="BSD-2-Clause",
            source=f"{lz4_crate.source}, folder liblz4/lib",
            texts=licence_files(lz4),
        ),
        Part(
            name="aws-lc",
            version=of_aws_lc,
            purl=f"pkg:github/aws/aws-lc@v{of_aws_lc}",
            licence=aws_lc_crate.licence,
            source=f"{aws_lc_crate.source}, folder aws-lc",
            texts=licence_files(aws_lc),
        ),
    ]
    rocksdb_crate.depends_on.append(found[0].purl)
    lz4_crate.depends_on.append(found[1].purl)
    found[0].depends_on.append(found[1].purl)
    aws_lc_crate.depends_on.append(found[2].purl)
    return found


def from_debian(name: str, library: Path, package: str, licence: str) -> Part:
    """A library of the compiler's, by the changelog of the package that it came in."""
    root = next(parent for parent in library.parents if (parent / "usr/share/doc").is_dir())
    documents = root / "usr/share/doc" / package
    source = re.match(r"(\S+) \((\S+)\)", gzip.decompress((documents / "changelog.Debian.gz").read_bytes()).decode())
    if source is None:
        raise SystemExit(f"{documents} does not say which version it is")
    distribution = Path("/etc/os-release").read_text()
    system = re.search(r'^ID="?(\w+)', distribution, re.MULTILINE)
    vendor = system[1] if system else "debian"
    return Part(
        name=name,
        version=source[2],
        purl=f"pkg:deb/{vendor}/{source[1]}@{source[2].replace('+', '%2B')}?arch=source",
        licence=licence,
        source=f"source package {source[1]} {source[2]} of {vendor}: `apt-get source {source[1]}={source[2]}`",
        texts=[documents / "copyright"],
    )


def licences_of_rust(documents: Path) -> list[Path]:
    """rustup's compiler has them beside those of cargo, a distribution's in the package of the library."""
    beside_cargo = licence_files(documents / "cargo")[:2] if (documents / "cargo").is_dir() else []
    found = beside_cargo or sorted(documents.glob("libstd-rust*-dev/copyright"))[:1]
    if not found:
        raise SystemExit(f"{documents} has no licence of Rust's standard library")
    return found


def toolchain(target: str, link: Path) -> list[Part]:
    """The standard libraries of Rust, C and C++. `link` has the two files that the linker took."""
    version = output("rustc", "--version").split()[1]
    documents = Path(output("rustc", "--print", "sysroot").strip(), "share/doc")
    cxx, libc = (link / "libstdc++.a").resolve(), (link / "libc.a").resolve()
    # A compiler for another machine type has packages of its own, and libc6-dev in /usr/lib comes before its libc.
    cross = "-arm64-cross" if target.startswith("aarch64") else "-amd64-cross"
    of_cxx = f"libstdc++-{cxx.parent.name}-dev{cross if 'gcc-cross' in cxx.parts else ''}"
    of_libc = f"libc6-dev{'' if libc.parent.parent.name == 'lib' else cross}"
    return [
        Part(
            name="rust-std",
            version=version,
            purl=f"pkg:github/rust-lang/rust@{version}",
            licence="MIT OR Apache-2.0",
            source=f"https://github.com/rust-lang/rust/tree/{version}/library",
            texts=licences_of_rust(documents),
        ),
        from_debian("glibc", libc, of_libc, "LGPL-2.1-or-later"),
        from_debian("libstdc++", cxx, of_cxx, "GPL-3.0-or-later WITH GCC-exception-3.1"),
    ]


def everything(target: str, link: Path) -> list[Part]:
    """All that is in the program, the program itself first."""
    found = crates(target)
    program = only(found, PACKAGE)
    libraries = toolchain(target, link)
    program.depends_on += [part.purl for part in libraries]
    rest = [part for part in found.values() if part is not program]
    return [program, *rest, *bundled(found), *libraries]


def bill(parts: list[Part], target: str, commit: str, created: str) -> bytes:
    """CycloneDX 1.6 as JSON."""

    def component(part: Part) -> dict[str, object]:
        described: dict[str, object] = {
            "type": "application" if part is parts[0] else "library",
            "bom-ref": part.purl,
            "name": part.name,
            "version": part.version,
            "purl": part.purl,
            "licenses": [{"expression": part.licence}],
        }
        if part.checksum:
            described["hashes"] = [{"alg": "SHA-256", "content": part.checksum}]
        return described

    return json.dumps(
        {
            "$schema": "http://cyclonedx.org/schema/bom-1.6.schema.json",
            "bomFormat": "CycloneDX",
            "specVersion": "1.6",
            "serialNumber": f"urn:uuid:{uuid.uuid5(uuid.NAMESPACE_URL, f'{parts[0].source}/{commit}/{target}')}",
            "version": 1,
            "metadata": {
                "timestamp": created,
                "component": component(parts[0]),
                "properties": [{"name": "commit", "value": commit}, {"name": "target", "value": target}],
            },
            "components": [component(part) for part in parts[1:]],
            "dependencies": [{"ref": part.purl, "dependsOn": sorted(part.depends_on)} for part in parts],
        },
        indent=1,
    ).encode()


HEAD = """\
The program tailwater is under the Apache License 2.0, which is in the file LICENSE. Linked into it is what this file
lists, each with its licence and the place of its source. Equal texts are here once.

glibc is under the GNU Lesser General Public License. To link the program with another version of it, take the source of
this release and run `make dist` with that version installed.
"""


def licences(parts: list[Part]) -> bytes:
    """The list of what is linked, then the texts."""
    texts: dict[str, str] = {}
    used_by: dict[str, list[str]] = defaultdict(list)
    for part in parts[1:]:
        for path in part.texts:
            text = path.read_text(errors="replace").strip()
            key = re.sub(r"\W+", " ", text).lower()
            texts.setdefault(key, text)
            used_by[key].append(f"{part.name} {part.version}")
    lines = [HEAD]
    lines += [f"{part.name} {part.version}: {part.licence}\n  {part.source}" for part in parts[1:]]
    for key, text in texts.items():
        lines += ["", "=" * 80, ", ".join(sorted(set(used_by[key]))), "=" * 80, text]
    return ("\n".join(lines) + "\n").encode()
