"""Compute predictions from a request and a replica.

Interface: `predictor.Predictor`, `query.read_query`, `fast_path.FastPathReader`, `failures` and `inputs`.
"""
