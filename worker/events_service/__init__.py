"""The documented import path of `EventsClient`. The events service is in `ingest.events_service`."""
