#!/usr/bin/env bash
# smoke.sh PYTHON [highest] [deployed]: tests this checkout's wheel with the newest libraries on Python 3.15, or on the one that
# SMOKE_PYTHON names, and with constraints.txt on the Python of the image and of AWS. PYTHON has uv.
# Each takes about five minutes, mostly to compile.
set -euo pipefail
unset PYTHONDONTWRITEBYTECODE
python=$(realpath --no-symlinks "$1")
shift
[ $# -gt 0 ] || set -- highest deployed
cd "$(dirname "$0")/.."
root=$PWD
release=cf08d55
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
uv() { "$python" -m uv --quiet "$@"; }

# Print the path of a Python that has the given version.
find_python() {
    "$python" -m uv python find --system "$1" 2>/dev/null && return
    echo "Python $1 was not found. Run '$python -m uv python install $1'." >&2
    return 1
}
[[ $* != *highest* ]] || second=${SMOKE_PYTHON:-$(find_python 3.15)}
[[ $* != *deployed* ]] || deployed=$(find_python "$(sed -n 's/^ARG BASE=python:\([0-9.]*\).*/\1/p' cluster/deploy/Containerfile)")

# Both commands, a closed loop over HTTP and gRPC with kernels from a folder, hostile clients, a cluster, and the last release's
# stores.
tests=(
    tests/job/test_ahead.py
    tests/cli/test_help.py
    tests/base/jit/test_kernel_folder.py
    tests/serving/server/test_http.py
    tests/serving/server/test_hostile_http.py
    tests/base/rpc/test_undecodable.py
    tests/cluster/admin/test_messages.py
    tests/released
)
cluster_test=tests/cluster/fleet/ray/test_closed_loop.py

uv build --wheel --out-dir "$work/new" .
rm -rf build
# A wheel is called trilith-VERSION-TAGS.whl, and its version includes the commit.
version=$(basename "$work"/new/*.whl | cut -d- -f2)
mkdir "$work/release"
if git cat-file -e "$release^{commit}" 2>/dev/null; then
    git archive "$release" | tar -x -C "$work/release"
    uv build --wheel --out-dir "$work/old" "$work/release"
else
    echo "commit $release is not in this clone: that its wheel is replaced is not tried" >&2
fi
# Tests find the wheel there, and not these sources.
mkdir "$work/tests"
tar -c --exclude __pycache__ tests scripts examples docs cluster/ray.env pyproject.toml | tar -x -C "$work/tests"

for resolution; do
    libraries=(--resolution "$resolution")
    case $resolution in
        highest) tried=$second ;;
        deployed) tried=$deployed libraries=(--constraints "$root/constraints.txt") ;;
        *) echo "unknown test $resolution; choose highest or deployed" >&2 && exit 2 ;;
    esac
    venv=$work/$resolution
    uv venv --seed --python "$tried" "$venv"
    echo "== $resolution on $("$venv/bin/python" -VV)"
    uv pip install --python "$venv" "${libraries[@]}" --only-binary :all: -r "$root/pyproject.toml"
    "$venv/bin/pip" freeze | tee "$work/libraries.txt" | paste -sd ' '
    uv pip install --python "$venv" --constraints "$work/libraries.txt" hypothesis openapi-spec-validator psutil pytest pytest-timeout
    for wheels in "$work/old" "$work/new"; do
        [ -d "$wheels" ] || continue
        "$venv/bin/pip" install --quiet --no-index --no-deps --find-links "$wheels" --upgrade trilith
    done
    (
        cd "$work/tests"
        # These fail if pip kept the release's wheel, which has another version.
        "$venv/bin/trilith" --version | grep -F " $version (commit "
        "$venv/bin/ps-admin" --version | grep -F " $version (commit "
        "$venv/bin/trilith" warm-up --quiet
        # Ray has no build for every Python.
        ! "$venv/bin/python" -c 'import ray' 2>/dev/null || tests+=("$cluster_test")
        "$venv/bin/python" -m pytest "${tests[@]}"
    )
done
