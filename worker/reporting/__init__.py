"""Send a worker's heartbeats to the coordinator, and receive its instructions.

Interface: `heartbeat`, `heartbeat_deltas` and `heartbeat_thread`.
"""
