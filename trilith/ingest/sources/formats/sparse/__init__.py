"""The parts of the reader for libsvm and libffm files (formats.libsvm).

Interface: `column_choice`, `column_names`, `companions`, `entries` and `unused`.
"""
