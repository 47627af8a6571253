"""The embedded event log. Each stream is a directory of segments, with one writer and many readers.

Interface: `streams.LogStreams`, `writer.LogWriter`, `reader.LogReader`, `local_writers` and `retention`.
"""
