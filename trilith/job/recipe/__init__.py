"""Resolve a job's keys into its model: features, statistics, optimizers and shards.

Interface: the planner calls `examples`, `resolve`, `defaults`, `shards` and
`training_mode`, in this order.
"""
