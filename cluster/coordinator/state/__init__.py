"""The coordinator's records of its job: the processes, the shard leaders and the store.

Interface: the coordinator's context holds `members`, `leaders`, `store`, `deletions` and `stored_sample`.
"""
