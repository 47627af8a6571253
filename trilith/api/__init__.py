"""The public Python API, which the trilith package exports.

Interface: `model.Model`, `loading.load`, `job.Job`, `loop.Loop`, `client.Client` and `changes.ChangeReader`.
"""
