"""Kernels of stateful features."""
