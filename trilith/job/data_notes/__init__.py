"""Detect likely problems in a job's data before training, for the train, serve and validate commands.

Interface: `notes.collect_data_warnings`, `ids.IdSample` and `ids.check_rounded_ids`.
"""
