"""Storages whose rows are in a running job (docs/design/library.md#embeddings-on-shards).

Interface: `shards.connect`, `replicas.connect_replicas`, and the `tables.RemoteTables` that both return.
"""
