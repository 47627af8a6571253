"""The shard server, which adds concurrent access, sealing, saving, replication and failover to a shard.

Interface: `shard_server.ShardServer`, `port.ShardPort` and `local_shard.LocalShard`.
"""
