"""Decide which models, versions and items the replicas serve.

Interface: `model_choice`, `holds`, `withdrawals`, `removals` and `removal_checks`.
"""
