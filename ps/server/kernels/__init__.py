"""Numba kernels of the shard server. Interface: `compare.compare_rows`."""
