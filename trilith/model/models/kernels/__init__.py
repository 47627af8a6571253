"""The kernels of bfloat16 matrix products."""
