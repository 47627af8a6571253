"""Read CSV, TSV and other delimited files.

Interface: `delimited` has the reader, and `delimited_format` has its settings.
"""
