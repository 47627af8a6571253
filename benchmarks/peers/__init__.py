"""The benchmark against TorchRec, TFRA and Vowpal Wabbit, and the settings that all its programs share.

Each with_*.py is a program. Its last line is a JSON object with the progressive `log_loss` and `marks`, a list of
(examples so far, CPU seconds so far). The peers' environments have no Trilith, and this module imports no library.
"""

from pathlib import Path

IDS = [f"C{number}" for number in range(1, 27)]
COUNTS = [f"I{number}" for number in range(1, 14)]
DIM, HIDDEN, BATCH = 16, (256, 128), 1_024
# AdaGrad trains the embeddings, and Adam trains the other weights.
EMBEDDING_RATE, ACCUMULATOR, DENSE_RATE = 0.05, 1.0, 0.001
INITIAL_SCALE, INITIAL_BIAS = 0.01, -1.2
# The model's input for a count is log1p(count) - COUNT_MEAN.
COUNT_MEAN = 2.0


def has_bf16() -> bool:
    """Return whether the CPU multiplies bf16 numbers. Emulating that is slower than float32."""
    return not {"avx512_bf16", "amx_bf16"}.isdisjoint(Path("/proc/cpuinfo").read_text().split())
