"""Sources for published and synthetic datasets.

Interface: `click_logs`, `movielens` and `synthetic`.
"""
