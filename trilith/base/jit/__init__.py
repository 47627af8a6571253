"""Compile and cache numba kernels.

Interface: `decorators` defines kernels. `signatures` and `kernel_folder` support compiling them ahead of time.
`parallel` compiles them on all cores, and `compilation` reports when one is being compiled.
"""
