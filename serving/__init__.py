"""Serving: replicas that follow the shards' blocks, and the Predict service over them.

A replica is kept by replica (shard_set, shard_tables, row_store, row_memory, encoding, freshness), made for
a job by served_blocks, kept current by follower (replication, changeover), and run as a process by
replica_process (heartbeat, actor). predictor computes a prediction from a query (inputs). answers has what
a model says to a request, and router finds the model; service carries both over gRPC, over_http in JSON, in a server (metrics,
config). With several processes, serving_processes keeps those that answer (fork_client, fork_server,
answering; shared_model, shared_port, process_channel). client asks servers (requests, roster, upstream).
"""
