#!/usr/bin/env bash
# install.sh PYTHON WHAT: installs this checkout, editable, into the environment of PYTHON, with the versions of
# constraints.txt. WHAT: "." or ".[extra]".
set -euo pipefail
python=$1 what=$2
pinned=(--constraint constraints.txt)

# The environment starts without pip, because ensurepip takes as long as all of uv's work. The base Python's pip installs uv
# if it can, and uv then installs the pip version that ensurepip has.
install_with_uv() {
    local base pip_version uv=(install --quiet --no-compile "${pinned[@]}" uv)
    base=$("$python" -c 'import sys; print(sys.base_prefix)')/bin/python$("$python" -c 'import sysconfig; print(sysconfig.get_python_version())')
    pip_version=$("$python" -c 'import ensurepip; print(ensurepip.version())') || return
    "$python" -c 'import uv' 2>/dev/null ||
        "$base" -m pip --python "$python" "${uv[@]}" 2>/dev/null ||
        { "$python" -m ensurepip --default-pip >/dev/null && "$python" -m pip "${uv[@]}"; } || return
    "$python" -m uv pip install --quiet --python "$python" "${pinned[@]}" --build-constraint constraints.txt \
        "pip==$pip_version" --editable "$what"
}

if ! install_with_uv; then
    echo "uv could not install $what; trying pip" >&2
    "$python" -m ensurepip --default-pip >/dev/null || { echo "install Python's venv package, such as python3-venv" >&2; exit 1; }
    "$python" -m pip install --quiet "${pinned[@]}" --editable "$what"
fi

# uv writes no bytecode by default, and nothing writes it for an editable package. Compile Trilith and its required
# libraries on all cores. uv's --compile-bytecode would spend most of its time on their tests and on Ray, which
# only cluster mode imports.
if [ "$what" = . ]; then
    libraries=$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
    unused='/site-packages/(pip|setuptools|ray|numba/cuda|pygments/lexers|.*/tests?)/'
    # Python compiles a file that fails here when it is imported, and reports the error then.
    "$python" -m compileall -qq -j 0 -x "$unused" "$libraries" trilith trilith/*/ || true
fi
