"""The shard: a deterministic state machine over tables, dense variables and stream positions.

Interface: `shard.Shard`, `spec.ShardSpec`, `handle`, `buckets`, `layer_sync` and `inspection`.
"""
