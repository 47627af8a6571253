"""Check that a source's files keep the records that were trained on, and do not repeat them.

Interface: `changed_files`.
"""
