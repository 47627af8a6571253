"""Merge a checkpoint's files into new ones, in bounded memory.

Interface: `compaction` and `reshard`, which any process can run as `tasks`.
"""
