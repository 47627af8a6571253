"""The kernels of the contextual bandit."""
