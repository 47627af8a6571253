"""The documented import path of EventsClient. The events service itself is in ingest.events_service.

Interface: `client`.
"""
