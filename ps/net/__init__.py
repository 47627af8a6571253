"""The data path between processes: pulls and pushes in frames over TCP, and other calls and blocks over gRPC.

Interface: `data_server.ShardDataServer`, `remote.RemoteShard`, `receiver.LeaderReceiver`, `access` and `selection`.
"""
