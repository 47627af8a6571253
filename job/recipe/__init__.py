"""Resolve a job's keys into its model: features, statistics, optimizers and shards.

Interface: `examples`, `statistics`, `defaults` and `shards`, which the planner calls in this order.
"""
