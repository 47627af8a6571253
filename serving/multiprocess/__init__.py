"""Serve one replica's models from child processes.

Interface: `process_pool.MultiprocessServer`, `confirmations.Confirmations` and `early_fork`.
"""
