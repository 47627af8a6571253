"""Deleted IDs, withdrawn items and skipped ranges, which hold for every model of the same data (docs/design/removals.md).

Interface: `notice.Removals`, the boards in `board`, `stored` for the readers of a store, `skips` and `ranges`.
"""
