"""The data path between processes: pulls, pushes and blocks over gRPC.

Interface: `data_server.ShardDataServer`, `remote.RemoteShard`, `feed.LeaderFeed`, `access` and `selection`.
"""
