"""The section of a job file about a service that appends what clients send to streams: events."""

from pathlib import Path
from typing import Annotated

from trilith.base.rpc.service_keys import ServiceTls, ServiceTokens, tls_key, tokens_key
from trilith.base.section import Address, Duration, Text, at_most, key, section, written_as
from trilith.ingest.events_service.stream_rules import StreamRules
from trilith.ingest.log.retention import Retention


@section
class EventsServiceSection:
    """A service that appends events to streams, each a folder. To listen beyond this machine it needs `tokens`."""

    # What the job reads from the streams; job derives it. None: the service belongs to no job.
    rules: StreamRules | None = None

    folder: Annotated[Path, written_as(Text)] = key(
        "The folder of the streams; relative to the job file.",
        "runs/clicks/events",
        name="path",
        default="events",
    )
    listen: Address = key(
        "HOST:PORT. Port 0: any free one.", "0.0.0.0:8600", default="127.0.0.1:8600"
    )
    tls: ServiceTls = tls_key()
    tokens: ServiceTokens = tokens_key()
    keep: Retention = key(
        "Which records stay.", {"age": "30d", "bytes": "50GiB"}, default=Retention()
    )
    other_streams: tuple[Text, ...] = key(
        "Streams that other programs read, such as a joiner in another job or an offline evaluation. This job may then "
        "write them, and accepts records for them, without training on them.",
        ["impressions", "actions"],
        default=(),
    )
    other_actions: tuple[Text, ...] = key(
        "Actions that are stored although no label in `join.labels` counts them. Any other such action is rejected.",
        ["share"],
        default=(),
    )
    sync_every_s: Annotated[Duration, at_most("1h")] | None = key(
        "Acknowledge records before they are durable, and sync so often: a crash of the machine loses as much. null: "
        "what is acknowledged is durable.",
        "100ms",
        name="sync_every",
        default=None,
    )
