#!/usr/bin/env bash
# install.sh PYTHON WHAT: installs this checkout, editable, into the environment of PYTHON, with the versions of
# constraints.txt. WHAT: "." or ".[extra]".
set -euo pipefail
python=$1 what=$2
pinned=(--constraint constraints.txt)
if ! { "$python" -m pip install --quiet --no-compile "${pinned[@]}" uv &&
    "$python" -m uv pip install --quiet --python "$python" "${pinned[@]}" --build-constraint constraints.txt --editable "$what"; }; then
    echo "uv could not install $what; trying pip" >&2
    "$python" -m pip install --quiet "${pinned[@]}" --editable "$what"
fi

# uv writes no bytecode by default, and nothing writes it for an editable package. Compile Trilith and its required
# libraries on all cores. uv's --compile-bytecode would spend most of its time on their tests and on unused parts of Ray.
if [ "$what" = . ]; then
    libraries=$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
    unused='/site-packages/(pip|setuptools|numba/cuda|.*/tests?|ray/(air|dashboard|data|llm|rllib|serve|train|tune|.*/thirdparty_files|thirdparty_files))/'
    # Python compiles a file that fails here when it is imported, and reports the error then.
    "$python" -m compileall -qq -j 0 -x "$unused" "$libraries" trilith trilith/*/ || true
fi
