"""Blocks, each of which holds the changes to one shard in one sync epoch.

Interface: `block.Block`, `block.Cursor`, `log.BlockLog`, `merge.merge_blocks`, `header` and `codec`.
"""
