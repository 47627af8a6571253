"""State tables: per-ID state that is merged instead of trained, such as statistics and names (docs/design/state.md#merge-rules).

Interface: `tables` creates and updates the tables. `counters` and `names` define row layouts, and load no
kernels.
"""
