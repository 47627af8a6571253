"""The join section of a job file: how impressions and actions become examples."""

from typing import Annotated, Literal

from trilith.base.section import Duration, Size, Text, at_most, bounded, key
from trilith.job.live_sources import (
    KafkaPayload,
    KafkaSaslSection,
    KafkaTlsSection,
    OnLost,
    RegistrySection,
    kafka_tls_key,
    on_lost_key,
    registry_key,
    sasl_key,
    servers_key,
)
from trilith.job.section import Section

_Stream = Annotated[str, bounded(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,199}$")]

# Each partition of the embedded log holds four files open.
MOST_PARTITIONS = 128


class JoinedLabelSection(Section):
    """A column of the examples that actions decide."""

    action: Text | None = key(
        "The actions that count. null: those with the label's own name.", "purchase", default=None
    )
    window: Annotated[Duration, at_most("3650d")] = key(
        "How long after its impression an action counts, in event time.", "3d"
    )
    value: Literal["occurred", "first", "last", "largest"] = key(
        "What the column holds: whether there was such an action, as 1 or 0; or the value of the "
        "first, the last or the largest one, null if there was none.",
        "largest",
        default="occurred",
    )
    delay: bool = key(
        "Whether a column NAME_delay_us says how long after the impression the action came.",
        True,
        default=False,
    )


class JoinKafkaSection(Section):
    """The broker whose topics are joined (needs trilith[kafka])."""

    servers: Text = servers_key()
    payload: KafkaPayload = key(
        "What messages of impressions and actions hold, as in `source`. Examples are written as "
        "JSON; with avro and protobuf, so is what `serve.impressions` writes.",
        "msgpack",
        default="json",
    )
    partitioner: Literal["murmur2", "crc32"] = key(
        "The hash by which producers map `request_id`, as the message key, to a partition. murmur2 is the "
        "default of Kafka's Java client, crc32 that of librdkafka. With it, each of several joiners reads only "
        "its own partitions. It cannot change once several joiners have started.",
        "crc32",
        default="murmur2",
    )
    registry: RegistrySection | None = registry_key()
    tls: KafkaTlsSection | None = kafka_tls_key()
    sasl: KafkaSaslSection | None = sasl_key()
    settings: dict[str, str] | None = key(
        "Further settings of librdkafka, by its names; they win over Trilith's. null: none.",
        {"linger.ms": "5"},
        default=None,
        repr=False,
    )


class JoinSection(Section):
    """How impressions and the actions on them become examples, one for each impression."""

    path: Text | None = key(
        "The folder of the streams; relative to the job file. null: that of the events service, "
        "or `events`.",
        "runs/clicks/events",
        default=None,
    )
    kafka: JoinKafkaSection | None = key(
        "Join topics of a broker instead: the streams are topics, and `path` has the joiner's state "
        "alone. null: streams of the embedded log.",
        {"servers": "broker-1:9092"},
        default=None,
    )
    impressions: _Stream = key(
        "The stream of what was shown.", "impressions", default="impressions"
    )
    actions: _Stream = key("The stream of what was done with it.", "actions", default="actions")
    examples: _Stream = key(
        "The stream that examples are written to.", "joined", default="examples"
    )
    partitions: int | None = key(
        "How many partitions of examples to write, so that as many workers can train. The number "
        "can grow between runs, but never shrinks. null: one for each worker.",
        8,
        ge=1,
        le=MOST_PARTITIONS,
        default=None,
    )
    labels: dict[str, JoinedLabelSection] = key(
        "Labels of the examples, by the names of their columns.",
        {"click": {"window": "10m"}, "purchase": {"window": "3d"}},
        min_length=1,
        max_length=32,
    )
    policy: Literal["wait", "drop", "fake_negatives", "two_windows"] = key(
        "What is done about labels that come late. wait: an example is written when the longest "
        "window has ended. drop: after first_window, and later labels are lost. two_windows: after "
        "first_window, and once more at the end if a label has changed. fake_negatives: at once, as negative, "
        "and once more for each label that comes; the job's label needs a loss for it.",
        "two_windows",
        default="wait",
    )
    first_window: Duration | None = key(
        "How long after its impression an example is written first, with drop and two_windows.",
        "1m",
        default=None,
    )
    on_lost: OnLost = on_lost_key()
    lateness: Annotated[Duration, at_most("365d")] = key(
        "How far a record's event time may be behind the newest of its stream, as where one of several "
        "senders stood still. Windows end so much later.",
        "1m",
        default=10.0,
    )
    remember: Annotated[Duration, at_most("3650d")] = key(
        "How long after its example an impression is known, so that one which comes again gives "
        "none; one that comes later still is left out and counted. Actions wait as long for their impression.",
        "1d",
        default=3_600.0,
    )
    idle: Duration = key(
        "How long a stream may say that it has nothing new before it no longer holds up the end of "
        "windows: as long as all who send it may stand still while the other stream goes on. Pauses of the joiner, the "
        "events service and brokers do not count.",
        "1m",
        default=10.0,
    )
    max_ahead: Duration = key(
        "How far an event time may be ahead of this machine's clock when the record is appended, or with "
        "Kafka read; one that is further cannot be used.",
        "1h",
        default=300.0,
    )
    commit_every: Duration = key(
        "How long an example waits at most to be written. Each commit syncs to disk.",
        "1s",
        default=0.1,
    )
    memory: Size = key(
        "What the columns of waiting impressions take in memory; the others are read from disk "
        "when they are due. Beside it, an impression takes about 100 bytes.",
        "2GiB",
        default=256 << 20,
    )
