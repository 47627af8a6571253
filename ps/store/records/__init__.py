"""The small files that a store keeps beside its checkpoints.

Interface: each module reads and writes one kind of record, such as `lease`, `deletions` or `serving_record`.
"""
