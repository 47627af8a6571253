"""Kernels ahead of time: what `trilith warm-up` compiles, where there is nothing of a job but its file."""
