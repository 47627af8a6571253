"""Convert raw columns of any type to strings, numbers, lists and times.

Interface: `arrow`, `values`, `numbers`, `times`, `list_parsing` and `computed`.
"""
