"""Numba kernels for state updates and stale pushes. They take plain arrays, and never allocate.

Interface: the kernels of `placed`, `pushed.group_ids`, `delay.write_dot_products` and `delay.compensate`.
"""
