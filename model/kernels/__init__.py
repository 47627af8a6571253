"""Numba kernels for feature hashing, embeddings, interactions, layers and real-time statistics."""
