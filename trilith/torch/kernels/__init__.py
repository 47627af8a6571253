"""Numba kernels of the PyTorch embeddings."""
