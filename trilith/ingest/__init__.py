"""Get events into a job: sources, Kafka, the event log, the events service and the joiner.

Interface: `stream.source.Source`, `sink`, `errors`, `sources`, `kafka`, `log`, `events_service` and `joiner`.
"""
