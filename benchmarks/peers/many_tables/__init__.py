"""The benchmark of one's own training loop with many tables, and the settings that its programs share.

Each with_*.py runs one rank of the loop in `ranks`. TorchRec's environment has no Trilith, so this module imports no library.
"""

RANKS = 2
FEATURES = [f"C{number}" for number in range(1, 27)]
DIM = 16
HIDDEN = 64
IDS_PER_FEATURE = 200_000
ZIPF_EXPONENT = 1.2
# AdaGrad trains all weights, with PyTorch's initial accumulator of 0.
LEARNING_RATE = 0.01
