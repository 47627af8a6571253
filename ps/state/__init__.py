"""State tables: per-ID state that is merged instead of trained, such as statistics and names (ADR 0085).

Interface: `tables` creates and updates the tables. `counters`, `names` and `legacy` define row layouts, and load no
kernels.
"""
