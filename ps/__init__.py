"""The parameter server: tables, shards, blocks, the checkpoint store, and the pull and push protocol.

Interface: `shard`, `table`, `dense`, `client`, `stream`, `merge_rules`, `optimizers` and `store`.
"""
