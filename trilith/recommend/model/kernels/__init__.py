"""Kernels for the state and the candidates of a recommender."""
