"""Serve one replica from several processes.

Interface: `process_pool.MultiprocessServer` and `early_fork.fork_early`.
"""
