"""Serve one replica from child processes.

Interface: `process_pool.MultiprocessServer`, `sole_process.SoleProcessServer` and `early_fork`.
"""
