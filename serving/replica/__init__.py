"""Keep a read-only copy of the model up to date.

Interface: `replica.Replica`, `served_blocks.build_replica`, `replication`, `weights`, `row_store` and `freshness`.
"""
