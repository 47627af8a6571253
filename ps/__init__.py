"""The parameter server: tables, shards, blocks, the checkpoint store, and the pull and push protocol.

Interface: `shard.Shard`, `shard_spec.ShardSpec`, `client`, `stream`, `merge_rules`, `optimizers` and `store`.
"""
