"""Assemble records into training batches, and identify the invalid records.

Interface: `assemble`, `explode` and `event_time`.
"""
