"""Numba kernels that estimate uncertainty, choose slates and compute their propensities."""
