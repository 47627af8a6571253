#!/usr/bin/env bash
# smoke.sh PYTHON [lowest-direct] [highest]: the wheel of this checkout with the lowest and the newest libraries that
# pyproject.toml allows. PYTHON has uv; SMOKE_PYTHON, if set, is the Python to try. Some five minutes each, most for compiling.
set -euo pipefail
python=$(realpath --no-symlinks "$1")
shift
[ $# -gt 0 ] || set -- lowest-direct highest
cd "$(dirname "$0")/.."
root=$PWD
release=499ec90
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
uv() { "$python" -m uv --quiet "$@"; }

# Both commands, a closed loop over HTTP and gRPC with kernels from a folder, hostile clients, a cluster, and the last release's
# program and stores.
tests=(
    tests/job/test_ahead.py
    tests/cli/test_help.py
    tests/base/jit/test_kernel_folder.py
    tests/serving/server/test_http.py
    tests/serving/server/test_hostile_http.py
    tests/released
    tests/cluster/fleet/ray/test_on_a_cluster.py::test_one_worker_and_one_shard_end_where_one_process_does
)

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
cp -r tests examples docs pyproject.toml "$work/tests"

for resolution; do
    echo "== $resolution"
    venv=$work/$resolution
    uv venv --seed --python "${SMOKE_PYTHON:-$python}" "$venv"
    uv pip install --python "$venv" --resolution "$resolution" --only-binary :all: --compile-bytecode -r "$root/pyproject.toml"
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
        # An older Ray leaves files open.
        "$venv/bin/python" -m pytest -W default::ResourceWarning "${tests[@]}"
    )
done
