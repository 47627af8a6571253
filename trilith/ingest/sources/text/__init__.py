"""Split text into numbered records, for all text formats.

Interface: `records` and `last_line`.
"""
