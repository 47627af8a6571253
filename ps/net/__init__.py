"""The data path between processes: the frames of `ps.exchange` over TCP, and other calls and blocks over gRPC.

Interface: `data_server.ShardDataServer`, `remote.RemoteShard`, `receiver.LeaderReceiver`, `access` and `selection`.
"""
