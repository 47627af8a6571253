"""Numba kernels for dense variables that are merged instead of trained. They take plain arrays, and never allocate.

Interface: `quantiles.write_samples`, `quantiles.merge_samples`.
"""
