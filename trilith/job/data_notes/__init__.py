"""Detect likely problems in a job's data before training, for the train, serve and validate commands.

Interface: `notes.data_notes`, `ids.IdSample` and `ids.rounded_ids`.
"""
