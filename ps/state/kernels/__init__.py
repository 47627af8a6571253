"""Numba kernels for state updates. They take plain arrays, and never allocate.

Interface: `keep.keep_rows` and `keep.merge_rows`.
"""
