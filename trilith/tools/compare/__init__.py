"""Compare several configurations of a job on the same examples, and search for the best configuration.

Interface: `comparison.compare_trials`, `tuning.tune`, `configurations`, `findings` and `page`.
"""
