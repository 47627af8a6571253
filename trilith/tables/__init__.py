"""Read and train the tables of a running job from a loop of your own, without PyTorch.

Interface: `session` and `schema`.
"""
