"""Compile and cache numba kernels.

Interface: `decorators` defines kernels. `signatures` and `kernel_folder` support compiling them ahead of time.
`compilation` reports when one is being compiled.
"""
