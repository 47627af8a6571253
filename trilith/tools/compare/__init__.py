"""Compare several configurations of a job on the same examples, and search for the best configuration.

Interface: `comparison.compare`, `tuning.tune`, `configurations`, `findings` and `page`.
"""
