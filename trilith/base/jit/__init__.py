"""Compile and cache numba kernels.

Interface: `decorators` defines kernels. `signatures`, `kernel_folder` and `avx512` support compiling them ahead of time.
`parallel` compiles them on all cores, and `compilation` reports when one is being compiled.
"""
