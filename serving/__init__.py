"""Online inference: replicas that follow the shards' updates, and the Predict service over gRPC and HTTP.

Interface: `replica_process` runs a replica, `config` configures it, and `heartbeat` reports its state. Callers use
`client`, `requests`, `prediction` and `errors`.
"""
