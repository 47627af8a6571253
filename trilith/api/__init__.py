"""The public Python API, which the trilith package exports.

Interface: `model.Model`, `loading.load`, `job.Job`, `loop.Loop` and `client.Client`.
"""
