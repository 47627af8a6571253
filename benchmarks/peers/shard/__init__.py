"""The benchmark of a shard against a PyTorch RPC parameter server and Redis.

Each with_*.py has open_table(), which starts a server and yields a `table.RemoteTable`. `workload` draws the calls,
and `measuring` times them. Unlike the other peers, these run in Trilith's own environment.
"""
