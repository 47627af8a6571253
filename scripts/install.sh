#!/usr/bin/env bash
# install.sh PYTHON WHAT: installs this checkout, editable, into the environment of PYTHON, with the versions of
# constraints.txt. WHAT: "." or ".[extra]".
set -euo pipefail
python=$1 what=$2
pinned=(--constraint constraints.txt)
if "$python" -m pip install --quiet "${pinned[@]}" uv &&
    "$python" -m uv pip install --quiet --python "$python" "${pinned[@]}" --build-constraint constraints.txt --editable "$what"; then
    exit 0
fi
echo "uv could not install $what; trying pip" >&2
"$python" -m pip install --quiet "${pinned[@]}" --editable "$what"
