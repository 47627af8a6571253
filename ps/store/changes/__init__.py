"""Convert a checkpoint's weights for a job with other features, labels or layers.

Interface: `compatibility` finds the obstacles, `reset_filter` converts the weights, and `transfer` plans a warm start.
"""
