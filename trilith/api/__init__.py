"""The public Python API, which the trilith package exports.

Interface: `job.Job`, `loop.Loop` and `client.Client`.
"""
