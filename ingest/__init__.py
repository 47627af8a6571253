"""Get events into a job: sources, Kafka, the event log, the events service and the joiner."""
