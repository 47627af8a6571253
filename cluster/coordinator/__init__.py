"""The control plane, which elects shard leaders, assigns partitions and commits checkpoints.

Interface: `coordinator.Coordinator` controls a `fleet.Fleet`. `status`, `staleness`, `reports` and `operations` serve admins,
and `loop` serves a user's own training loop.
"""
