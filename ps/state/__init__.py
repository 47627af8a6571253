"""State tables: per-ID state that is merged instead of trained, such as counters and names (ADR 0085).

`tables` creates and updates the tables. The other modules define row layouts and load no kernels.
"""
