"""Implementations of a store's `Location`: a local folder, or any fsspec URL.

Interface: `local` and `remote`, between which ps.store.opening chooses.
"""
