"""The byte formats of a store's files.

Interface: `base_reader` and `base_writer` for base snapshots, `block_file` for blocks, and `envelope` for small files.
"""
