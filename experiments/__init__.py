"""Experiments that test claims from papers and from the manual. `python -m experiments --help` lists them."""

import os

# Before numpy loads. Seeds run side by side, and the number of threads decides a product's last bits (docs/design/parallel-training.md#determinism).
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
