#!/usr/bin/env bash
# Installs the Python clients below the given folder, and prints the path of the Python that has them.
set -euo pipefail
# Once installed, nothing is downloaded again; another Python gets a place of its own.
venv=$1/venv-$(python3 -c 'import platform; print(platform.python_version())')
python3 -m venv "$venv"
"$venv/bin/pip" -q --disable-pip-version-check install -r "$(dirname "$0")/requirements.txt" >&2
echo "$venv/bin/python"
