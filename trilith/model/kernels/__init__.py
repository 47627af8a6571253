"""Numba kernels for feature hashing, embeddings, interactions, layers and statistics."""
