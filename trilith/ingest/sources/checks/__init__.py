"""Check that a source's files have the columns that its job uses.

Interface: `missing_columns` and `unrelated_files`.
"""
