"""The public Python API, which the trilith package exports.

Interface: `model.Model`, `model.load`, `job.Job`, `loop.Loop` and `client.Client`.
"""
