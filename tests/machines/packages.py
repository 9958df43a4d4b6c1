"""Packs a program with the units and scripts of this checkout, or of a release.

Every release's package has the program of the last one. Its units decide where the data lies, and who owns it.
"""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
WORK = Path(os.environ["WORK"])
# The version of the checkout's package, which must be above every release.
NEW = "99"
RELEASES = (ROOT / "tests/upgrade/releases.txt").read_text().splitlines()
COMMITS = dict(line.split() for line in RELEASES if not line.startswith("#"))
LAST = list(COMMITS)[-1]

# This runs with the release's own modules, in the release's own tree.
PACK = """
import sys
from pathlib import Path
import archives, debian
program, version, file = sys.argv[1:]
papers = [archives.read(path, str(path)) for path in Path("deploy/systemd").iterdir()]
binary = archives.Entry("tailwater", Path(program).read_bytes(), mode=0o755)
Path(file).write_bytes(debian.package(binary, [], [], papers, version, "all", 0))
"""


def package(version):
    """Returns the path of the package, and builds it at the first call."""
    file = WORK / f"tailwater_{version}_all.deb"
    if file.exists():
        return file
    tree, program = ROOT, os.environ["TAILWATER_BIN"]
    if version != NEW:
        tree, program = WORK / version, f"{os.environ['RELEASED']}/release-{COMMITS[LAST][:7]}"
        tree.mkdir()
        sources = subprocess.check_output(["git", "-C", ROOT, "archive", COMMITS[version], "deploy", "scripts/dist"])
        subprocess.run(["tar", "-x", "-C", tree], input=sources, check=True)
    stripped = WORK / "stripped"
    subprocess.run(["strip", "-o", stripped, program], check=True)
    variables = {**os.environ, "PYTHONPATH": f"{tree}/scripts/dist", "DIST_GZIP_LEVEL": "0"}
    subprocess.run([sys.executable, "-c", PACK, stripped, version, file], cwd=tree, env=variables, check=True)
    return file
