"""The job file's join section, which turns impressions and actions into labeled examples."""

from typing import Annotated, Literal

from trilith.base.section import Duration, Size, Text, at_most, bounded, key
from trilith.job.schema.live_sources import (
    KafkaPayload,
    KafkaSaslSection,
    KafkaTlsSection,
    OnLost,
    RegistrySection,
    kafka_tls_field,
    on_lost_field,
    registry_field,
    sasl_field,
    servers_field,
)
from trilith.job.schema.section import PydanticSection

_Stream = Annotated[str, bounded(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,199}$")]

# Each partition of the embedded log holds four files open.
MOST_PARTITIONS = 128


class JoinedLabelSection(PydanticSection):
    """A label column that is derived from user actions."""

    action: Text | None = key(
        "Action that sets the label. Default: the label's name.", "purchase", default=None
    )
    window: Annotated[Duration, at_most("3650d")] = key(
        "Attribution window: how long after the impression an action still counts, in event time.",
        "3d",
    )
    value: Literal["occurred", "ignored", "first", "last", "largest"] = key(
        "Value of the label. occurred gives 1 if the action happened with a value above 0 or without one, "
        "and 0 otherwise. ignored gives 1 for any value. first, last and largest give the value of that "
        "action, or null if there was none.",
        "largest",
        default="occurred",
    )
    delay: bool = key(
        "Whether to add a column NAME_delay_us with the time from the impression to the action.",
        True,
        default=False,
    )


class JoinKafkaSection(PydanticSection):
    """The Kafka cluster whose topics are joined (needs the 'kafka' extra)."""

    servers: Text = servers_field()
    payload: KafkaPayload = key(
        "Encoding of impression and action messages, as in `source`. Examples are written as JSON. "
        "With avro or protobuf, `serve.impressions` also writes JSON.",
        "msgpack",
        default="json",
    )
    partitioner: Literal["murmur2", "crc32"] = key(
        "Hash function with which producers map the message key, `request_id`, to a partition. murmur2 "
        "is the default of Kafka's Java client, and crc32 is the default of librdkafka. Parallel "
        "joiners use it to read only their own partitions, so it cannot change after they have started.",
        "crc32",
        default="murmur2",
    )
    max_outage: Duration = key(
        "How long a running `trilith join` retries if it cannot reach or write to the broker.",
        "10m",
        default=3_600.0,
    )
    registry: RegistrySection | None = registry_field()
    tls: KafkaTlsSection | None = kafka_tls_field()
    sasl: KafkaSaslSection | None = sasl_field()
    settings: dict[str, str] | None = key(
        "Additional librdkafka settings, which override Trilith's own. If null, there are none.",
        {"linger.ms": "5"},
        default=None,
        repr=False,
    )


class JoinSection(PydanticSection):
    """The joiner, which combines each impression with the user's actions into one labeled example."""

    path: Text | None = key(
        "Folder of the streams, relative to the job file. If null, the events service's folder is "
        "used, or `events` if there is no such service.",
        "runs/clicks/events",
        default=None,
    )
    kafka: JoinKafkaSection | None = key(
        "Joins Kafka topics instead of local streams; `path` then holds only the joiner's state. If "
        "null, the embedded event log is used.",
        {"servers": "broker-1:9092"},
        default=None,
    )
    impressions: _Stream = key(
        "Stream of impressions: the items shown to users.", "impressions", default="impressions"
    )
    actions: _Stream = key("Stream of user actions, such as clicks.", "actions", default="actions")
    examples: _Stream = key(
        "The stream that examples are written to.", "joined", default="examples"
    )
    partitions: int | None = key(
        "Number of partitions of the examples stream, which limits how many workers can train. It can "
        "grow between runs, but never shrink. If null, there is one per worker, up to `cluster.max_workers`.",
        8,
        ge=1,
        le=MOST_PARTITIONS,
        default=None,
    )
    joiners: int | None = key(
        "Number of joiners that you start with `trilith join --part K/N`, on any machines. The server then "
        "runs none. If null, the server runs the only joiner.",
        4,
        ge=1,
        le=MOST_PARTITIONS,
        default=None,
    )
    labels: dict[str, JoinedLabelSection] = key(
        "Labels to add to the examples, keyed by column name.",
        {"click": {"window": "10m"}, "purchase": {"window": "3d"}},
        min_length=1,
        max_length=32,
    )
    policy: Literal["wait", "drop", "fake_negatives", "two_windows"] = key(
        "How to handle delayed labels. wait writes each example when its longest window ends. drop "
        "writes it after first_window and loses later labels. two_windows writes it after "
        "first_window, and again at the end if a label changed. fake_negatives writes a negative at "
        "once and another example for each label that arrives; it needs a fake_negative loss or the "
        "joiner's weight column.",
        "two_windows",
        default="wait",
    )
    first_window: Duration | None = key(
        "Delay from an impression until its example is first written, for the policies drop and "
        "two_windows.",
        "1m",
        default=None,
    )
    late_window: Annotated[Duration, at_most("365d")] | None = key(
        "How long after its label's window an action still counts in histories and statistics, such as a "
        "click from an email. It no longer changes the label. The joiner keeps impressions this much longer. "
        "If null, such actions are dropped.",
        "1d",
        default=None,
    )
    on_lost: OnLost = on_lost_field()
    lateness: Annotated[Duration, at_most("365d")] = key(
        "How far a record's event time may lag the newest in its stream, for example because one "
        "producer stalled. Label windows close this much later.",
        "1m",
        default=10.0,
    )
    remember: Annotated[Duration, at_most("3650d")] = key(
        "How long an impression is remembered after its example is written, so that duplicates are "
        "ignored. Duplicates that arrive later still are skipped and counted. An action without an "
        "impression is counted after the same time.",
        "1d",
        default=3_600.0,
    )
    idle: Duration = key(
        "How long a stream may be idle before label windows close without it. Set it to the longest "
        "time that all of its producers may stall while the other stream continues. Pauses of the "
        "joiner, events service or brokers do not count.",
        "1m",
        default=10.0,
    )
    max_ahead: Duration = key(
        "How far an event time may be ahead of this machine's clock when the record is appended (or "
        "read, with Kafka). The events service rejects records that are further ahead. On Kafka, such "
        "impressions are skipped, and such actions get the time at which they are read.",
        "1h",
        default=300.0,
    )
    commit_every: Duration | None = key(
        "Maximum delay before finished examples are written. Each commit syncs to disk. If null, commits "
        "follow the impressions, which servers send once per model version, and the delay is at most 300 ms.",
        "1s",
        default=None,
    )
    memory: Size = key(
        "Memory budget for the impressions that await their labels; the rest wait on disk. Each request "
        "on disk also takes about 10 bytes of memory.",
        "2GiB",
        default=256 << 20,
    )
