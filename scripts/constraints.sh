#!/usr/bin/env bash
# constraints.sh PYTHON: writes constraints.txt, with the newest versions that pyproject.toml allows. PYTHON has uv.
set -euo pipefail
python=$1
cd "$(dirname "$0")/.."
# PyTorch's GPU packages are left out, because its CPU build needs none, and its default build pins them itself.
pins=$(
    printf '%s\n' uv setuptools lightgbm pandas river scikit-learn |
        "$python" -m uv pip compile --quiet --no-header --no-annotate --python "$python" \
            --extra dev --extra torch --extra gcs --extra azure pyproject.toml - |
        grep -Ev '^(nvidia-|cuda-|triton==)'
)
printf '%s\n' "# The versions of the development environment. Do not edit: make constraints writes this file." "$pins" >constraints.txt
