"""Count each record once, as trained on, rejected or skipped, and keep the state from which a worker resumes.

Interface: `ledger`, `state`, `merging` and `quarantine`.
"""
