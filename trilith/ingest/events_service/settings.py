"""The job file's `events` section, which configures the events service."""

from pathlib import Path
from typing import Annotated

from trilith.base.rpc.service_keys import (
    ServiceTls,
    ServiceTokens,
    tls_config_field,
    tokens_config_field,
)
from trilith.base.section import Address, Duration, Text, at_most, key, section, written_as
from trilith.ingest.events_service.stream_rules import StreamRules
from trilith.ingest.log.retention import Retention


@section
class EventsServiceSection:
    """A service that appends events to streams on disk. It needs `tokens` to accept remote clients."""

    # What the job reads from the streams; job derives it. None: the service belongs to no job.
    rules: StreamRules | None = None

    folder: Annotated[Path, written_as(Text)] = key(
        "The folder that holds the streams, relative to the job file.",
        "runs/clicks/events",
        name="path",
        default="events",
    )
    listen: Address = key(
        "The HOST:PORT to bind. Port 0 picks a free port.", "0.0.0.0:8600", default="127.0.0.1:8600"
    )
    tls: ServiceTls = tls_config_field()
    tokens: ServiceTokens = tokens_config_field()
    keep: Retention = key(
        "How long to keep records.", {"age": "30d", "bytes": "50GiB"}, default=Retention()
    )
    other_streams: tuple[Text, ...] = key(
        "Streams that other programs read, such as another job's joiner or an offline evaluation. This "
        "job may write to these streams and accepts records for them, but does not train on them.",
        ["impressions", "actions"],
        default=(),
    )
    other_actions: tuple[Text, ...] = key(
        "Actions to store even if no label in `join.labels` counts them. Others are rejected.",
        ["share"],
        default=(),
    )
    other_fields: tuple[Text, ...] = key(
        "Fields to store without a warning although the job does not read them.",
        ["referrer"],
        default=(),
    )
    sync_every_s: Annotated[Duration, at_most("1h")] | None = key(
        "Acknowledge records before they are durable, and sync to disk at this interval. A machine "
        "crash can lose one interval of records. If null, records are durable when acknowledged.",
        "100ms",
        name="sync_every",
        default=None,
    )
