"""The documented import path of `EventsClient`."""

from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.events_service.connection import EventsAddress
from trilith.ingest.events_service.sender import SenderSettings

__all__ = ["EventsAddress", "EventsClient", "SenderSettings"]
