"""Replayable event sources, which read files, tables or the event log, or generate synthetic data.

Interface: `file_source.FileSource`, `log_source.LogSource`, `file_access.files`, `ordering.passes`, `staged`, `datasets.synthetic` and `tables`.
"""
