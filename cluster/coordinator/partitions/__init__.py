"""Divide the stream among a job's workers.

Interface: `ownership` assigns the partitions, within the limits of `parallelism` and `sharing`.
"""
