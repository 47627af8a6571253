"""Extract labels and sample weights, for one output head or several.

Interface: `labels`, `heads`, `sample_weights` and `outliers`.
"""
