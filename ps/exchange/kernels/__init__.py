"""Numba kernels that copy rows between a batch's arrays and the frames of all shards. Interface: `copy`."""
