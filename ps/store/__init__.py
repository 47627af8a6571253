"""The checkpoint store, which keeps blocks, base snapshots and manifests in a directory or at an fsspec URL.

Interface: `opening.open_location`, `writer.StoreWriter`, `catalog.CheckpointCatalog`, `manifest` and `resume`.
"""
