"""Keep a leader and standbys for every shard, and watch their memory.

Interface: `leadership`, `standbys`, `leader_calls` and `memory`.
"""
