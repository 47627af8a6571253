"""Extract labels and sample weights, for one output head or several.

Interface: `labels`, `heads`, `value`, `sample_weights` and `outliers`.
"""
