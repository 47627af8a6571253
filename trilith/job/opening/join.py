"""Validate a job's join section, and open the joiner's streams and state."""

from __future__ import annotations

import logging
import socket
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.clock import SystemClock
from trilith.base.errors import FileMissingError
from trilith.ingest.errors import JoinSpecError, JoinStoreError, SinkError
from trilith.ingest.joiner.spec import LONGEST_RETRY_US, REQUEST, TIME, JoinSpec, LabelSpec
from trilith.job.opening.fields import joined_fields
from trilith.job.opening.runtime import impression_settings
from trilith.job.recipe.examples import join_bypass_rule, resolve_timestamps
from trilith.job.recipe.state import counter_record_columns
from trilith.job.schema.document import url_or_path
from trilith.job.schema.join import MOST_PARTITIONS
from trilith.job.schema.live_sources import EmbeddedLogSource
from trilith.job.tasks import task_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from trilith.ingest.joiner.process import JoinPlan
    from trilith.ingest.joiner.store import JoinState
    from trilith.ingest.kafka.sink import KafkaSink
    from trilith.ingest.sink import EventSink
    from trilith.ingest.stream.source import Source
    from trilith.job.schema.job_file import LoadedJob
    from trilith.job.schema.join import JoinSection
    from trilith.model.assembly.event_time import EventTimeSpec

logger = logging.getLogger(__name__)

# The name of the joiner's state folder. It starts with a dot, so it cannot collide with a stream's name.
JOINER_STATE = ".joined"
# The shortest default interval between a joiner's commits. Each commit flushes to disk, so more would be expensive.
_LEAST_COMMIT_S = 0.05


def resolve_join_spec(job: LoadedJob) -> JoinSpec | None:
    """Return the job's join specification, or None if it has no join. Raises JobFileError."""
    section = job.settings.join
    if section is None:
        return None

    streams = [section.impressions, section.actions, section.examples]
    if len({*streams}) < len(streams):
        job.reject(("join",), "impressions, actions and examples share a stream; give each its own")
    if section.kafka is not None:
        from trilith.job.opening.kafka import check_registry

        check_registry(section.kafka, job.document, "join", "kafka")

    with job.located_at("join"):
        labels = [task_of(job).joined_label(label) for label in _label_specs(section)]
        return JoinSpec(
            tuple(labels),
            section.policy,
            None if section.first_window is None else _to_microseconds(section.first_window),
            _to_microseconds(section.remember),
            counter_record_columns(job),
            _to_microseconds(section.late_window or 0),
            min(_to_microseconds(section.lateness), LONGEST_RETRY_US),
        )


def _label_specs(section: JoinSection) -> Iterator[LabelSpec]:
    for name, label in section.labels.items():
        yield LabelSpec(
            name,
            name if label.action is None else label.action,
            _to_microseconds(label.window),
            "occurred" if label.value == "ignored" else label.value,
            label.delay,
            ignores_value=label.value == "ignored",
        )


def _to_microseconds(seconds: float) -> int:
    return int(seconds * 1_000_000)


def streams_folder(job: LoadedJob) -> Path:
    """Return the folder of the streams that the job joins or receives events for."""
    events = job.settings.events
    join = job.settings.join
    if join is not None and join.path:
        return job.document.resolve_path(str(join.path))
    return job.document.resolve_path("events" if events is None else str(events.folder))


def separate_joiner_folders(job: LoadedJob) -> tuple[Path, ...]:
    """Return the state folders of the joiners that the user starts, or none if the job runs its own."""
    section = job.settings.join
    if section is None or section.joiners is None:
        return ()
    from trilith.ingest.joiner.process import joiner_consumer_name

    all_states = streams_folder(job) / JOINER_STATE / section.examples
    parts = section.joiners
    return tuple(all_states / joiner_consumer_name(part, parts) for part in range(parts))


def is_awaiting_first_events(job: LoadedJob) -> bool:
    """Return whether the job's input stream is missing only because the job has not received any events yet."""
    source = job.settings.source
    if not isinstance(source, EmbeddedLogSource) or not (job.settings.events or job.settings.join):
        return False
    path = job.document.resolve_path(source.path)
    return path.is_relative_to(streams_folder(job)) and not path.exists()


@dataclass(frozen=True, slots=True)
class _JoinerPartSettings:
    """The settings of one of several parallel joiners.

    number, parts: This joiner's 0-based index, and the number of joiners.
    follow: As in open_join().
    partitions: The number of output partitions of all joiners together.
    folder, saved: This joiner's state folder, and the state that an earlier run left there, if any.
    """

    number: int
    parts: int
    follow: bool
    partitions: int
    folder: Path
    saved: JoinState | None

    def output_partitions(self, available: int | None = None) -> range:
        """Return the output partitions that this joiner writes, including all that it wrote in earlier runs.

        available: The number of partitions in the Kafka topic, or None for no limit.
        """
        wanted = self.partitions if available is None else min(self.partitions, available)
        # Joiner 1 of 3 writes the partitions 1, 4, 7 and so on. `saved.partitions` counts only its own.
        written_before = 1 if self.saved is None else self.saved.partitions
        last_written = self.number + (written_before - 1) * self.parts
        return range(self.number, max(wanted, last_written + 1), self.parts)


class _JoinerStreams(NamedTuple):
    """The open input and output streams of a joiner.

    sinks: One sink for each output partition that this joiner writes.
    partitioner: The name of the Kafka partitioner, if this joiner reads only its share of the input partitions.
    before_append: A function that the joiner must call before it appends examples, if the streams need one.
    """

    impressions: Source
    actions: Source
    sinks: Sequence[EventSink]
    partitioner: str | None = None
    before_append: Callable[[JoinState], None] | None = None


@contextmanager
def open_join(
    job: LoadedJob,
    part: int = 0,
    parts: int = 1,
    *,
    follow: bool = True,
    workers: int | None = None,
    store_url: str | None = None,
) -> Iterator[JoinPlan]:
    """Open a joiner's streams. Raises JobFileError, SourceError, SinkError, JoinSpecError or JoinStoreError.

    part: The 0-based index of this joiner among `parts`.
    follow: Wait for new records. Otherwise all label windows close at the end of the streams.
    workers, store_url: The number of training workers and the checkpoint store, or None for the job file's.
    """
    from trilith.ingest.joiner.process import JoinPlan, joiner_consumer_name
    from trilith.ingest.joiner.store import read_saved_state
    from trilith.ps.store.opening import LazyStore, open_location

    settings = job.settings
    section = settings.join
    if not 0 <= part < parts:
        raise JoinSpecError(f"joiner part {part + 1} of {parts} does not exist; count from 1")
    spec = resolve_join_spec(job)
    if section is None or spec is None:
        job.reject(("join",), "the job file has no join section; add join: {labels: {click: …}}")
    if section.joiners not in (None, parts):
        job.reject(
            ("join", "joiners"),
            f"the job has {section.joiners} joiner(s), not {parts}; start each with --part K/{section.joiners}",
        )

    folder = streams_folder(job)
    consumer = joiner_consumer_name(part, parts)
    # Each joiner keeps its state in a subfolder that has its consumer name.
    all_states = folder / JOINER_STATE / section.examples
    state_folder = all_states / consumer
    existing = [path.name for path in all_states.glob("*")]
    expected = {joiner_consumer_name(number, parts) for number in range(parts)}
    if not expected.issuperset(existing):
        raise JoinStoreError(
            f"the joiner state in {all_states} was written with a different number of parts "
            f"({', '.join(sorted(existing))}); run the same number of joiners and set join.joiners, or join "
            "into a new stream"
        )

    workers = workers or max(settings.train.workers, settings.cluster.most_workers)
    partitions = section.partitions or min(workers, MOST_PARTITIONS)
    saved = read_saved_state(state_folder)
    part_settings = _JoinerPartSettings(part, parts, follow, partitions, state_folder, saved)
    open_streams = _open_log_streams if section.kafka is None else _open_kafka_streams
    url = store_url or (settings.store and url_or_path(settings.store.url, job.document.folder))

    commit_every_s = section.commit_every
    await_s = 0.0
    if commit_every_s is None:
        # Servers write impressions every gather_s seconds, or twice as often if busy. Commit a little more often than a
        # busy server writes. Wait for the next impressions a little longer than gather_s, because a write may be late.
        commit_every_s = max(0.4 * settings.serve.gather_s, _LEAST_COMMIT_S)
        await_s = max(1.2 * settings.serve.gather_s, commit_every_s)

    with open_streams(job, section, part_settings) as streams:
        yield JoinPlan(
            spec,
            streams.impressions,
            streams.actions,
            streams.sinks[0],
            state_folder,
            memory_bytes=section.memory,
            commit_every_s=commit_every_s,
            await_s=await_s,
            lateness_us=_to_microseconds(section.lateness),
            idle_s=section.idle,
            max_ahead_us=_to_microseconds(section.max_ahead),
            part=part,
            parts=parts,
            more_sinks=streams.sinks[1:],
            partitioned_by=_partition_column(job),
            partitioner=streams.partitioner,
            updates=join_bypass_rule(job),
            event_time=_logged_event_time(job),
            read_fields=joined_fields(job),
            is_feed=task_of(job).is_feed,
            before_append=streams.before_append,
            store=LazyStore(partial(open_location, url), consumer) if url else None,
        )


def _partition_column(job: LoadedJob) -> str:
    """Return the column by which examples are partitioned: the user in a feed, and otherwise the slate's ID."""
    if (label := task_of(job).outside_events) is not None:
        return label.user
    return job.settings.slate_column or REQUEST


def _logged_event_time(job: LoadedJob) -> EventTimeSpec | None:
    """Return the job's event time settings if its servers log the time in an extra column, or else None."""
    section = impression_settings(job)
    if section is None or section.time_column in (None, TIME):
        return None
    return resolve_timestamps(job)


@contextmanager
def _open_log_streams(
    job: LoadedJob, section: JoinSection, part: _JoinerPartSettings
) -> Iterator[_JoinerStreams]:
    from trilith.ingest.joiner.process import joiner_consumer_name
    from trilith.ingest.log.streams import LogStreams
    from trilith.ingest.sources.log_source import LogSource

    folder = streams_folder(job)
    name = joiner_consumer_name(part.number, part.parts)
    source = partial(
        LogSource, follow=part.follow, skip_lost=section.on_lost == "skip", is_timed=True
    )
    with (
        LogStreams(folder, SystemClock()) as streams,
        LogStreams(folder / section.examples, SystemClock()) as numbered,
    ):
        # Each partition has a subfolder, except that a job with one joiner keeps partition 0 in the stream's own
        # folder. A stream that began with one partition can thus get more without moving its data.
        yield _JoinerStreams(
            source(folder / section.impressions),
            source(folder / section.actions),
            [
                streams.sink(section.examples, name)
                if number == 0 and part.parts == 1
                else numbered.sink(str(number), name)
                for number in part.output_partitions()
            ],
        )


@contextmanager
def _open_kafka_streams(
    job: LoadedJob, section: JoinSection, part: _JoinerPartSettings
) -> Iterator[_JoinerStreams]:
    from trilith.ingest.joiner.process import joiner_consumer_name
    from trilith.ingest.kafka.claim import Claim, JoinerClaim, joiners_group, other_joiner_error
    from trilith.ingest.kafka.connection import KafkaTopic, readers_group
    from trilith.ingest.kafka.shared_topic import JoinerShare, SharedTopic
    from trilith.ingest.kafka.sink import KafkaSink
    from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource
    from trilith.job.opening.kafka import kafka_client_settings, resolve_registry

    kafka = section.kafka
    assert kafka is not None  # noqa: S101  # the caller has checked
    client_settings = kafka_client_settings(kafka, job.document, "join", "kafka")
    read_settings = KafkaSettings(
        kafka.payload,
        follow=part.follow,
        skip_lost=section.on_lost == "skip",
        vouch=part.follow,
        registry=resolve_registry(kafka, job.document, "join", "kafka"),
        counted_us=TIME,
        section="join",
    )

    # Each of several joiners reads only its share of the input partitions. The exception is a joiner whose saved state
    # has no partitioner: it dates from a release in which every joiner read all partitions, and must keep doing so.
    is_shared = part.parts > 1 and (part.saved is None or part.saved.partitioner is not None)
    share = JoinerShare(
        part.number, part.parts, REQUEST, kafka.partitioner, joiners_group(section.examples)
    )

    def open_topic_source(topic_name: str) -> Source:
        # All groups of a joiner are named after its examples topic, so that one ACL allows them.
        group = readers_group(section.examples)
        topic = KafkaTopic(kafka.servers, topic_name, client_settings, group)
        if is_shared:
            return SharedTopic(topic, read_settings, share)
        return KafkaTopicSource(topic, read_settings)

    impressions = open_topic_source(section.impressions)
    actions = open_topic_source(section.actions)
    topic_ids = _check_topic_ids([impressions, actions], part)

    examples = KafkaTopic(kafka.servers, section.examples, client_settings)
    name = joiner_consumer_name(part.number, part.parts)
    # Open the sinks without fencing their previous writer. The first sink also tells the topic's number of partitions.
    open_sink = partial(KafkaSink, examples, name, takes_over=False)
    first = open_sink(part.number)
    if first.topic_partitions < part.partitions:
        shortage = (
            f"topic {section.examples} has {first.topic_partitions} partition(s), so only as many workers train; "
            f"give it {part.partitions}"
        )
        if section.partitions is not None:
            raise SinkError(f"{shortage}, or lower join.partitions")
        logger.warning("%s", shortage)

    with ThreadPoolExecutor() as threads:
        other_partitions = part.output_partitions(first.topic_partitions)[1:]
        sinks = [first, *threads.map(open_sink, other_partitions)]
        # A joiner that has written nothing yet must not start on a topic that another joiner writes. If both have
        # already written to the topic, which earlier releases allowed, JoinerClaim below decides which one continues.
        if not any(sink.last_sequence for sink in sinks):
            names = {joiner_consumer_name(number, part.parts) for number in range(part.parts)}
            for other in threads.map(first.newest_producer, range(first.topic_partitions)):
                if other is not None and other not in names:
                    raise other_joiner_error(section.examples, other)

    _check_state_is_current(sinks, part, section.examples)
    has_written = part.saved is not None and part.saved.sequence > 0
    own_claim = Claim(has_written, part.parts, _folder_identity(part.folder))
    with JoinerClaim(examples, first.topic_partitions, part.number, own_claim) as claim:
        # Fence the previous writer only after the claim has succeeded. Use threads, because each sink waits for the
        # broker to end the previous writer's last transaction.
        with ThreadPoolExecutor() as threads:
            list(threads.map(KafkaSink.take_over, sinks))
        # Check again, because the previous writer could append until it was fenced.
        _check_state_is_current(sinks, part, section.examples)
        _save_topic_ids(topic_ids, part.folder)

        def before_append(state: JoinState) -> None:
            claim.confirm()
            for sink in sinks:
                sink.mark = state.mark

        partitioner = kafka.partitioner if is_shared else None
        yield _JoinerStreams(impressions, actions, sinks, partitioner, before_append)


def _check_topic_ids(sources: Sequence[Source], part: _JoinerPartSettings) -> dict[str, str]:
    """Return the IDs of all topics that this joiner reads or has read. Raises SourceError if one was recreated."""
    from trilith.ps.store.opening import open_location
    from trilith.ps.store.records.partition_names import read_partition_names

    topic_ids: dict[str, str] = {}
    positions: dict[str, int] = {}
    if part.saved is not None:
        for offsets in part.saved.positions.values():
            positions |= offsets
        with suppress(FileMissingError):  # earlier releases saved no IDs
            topic_ids |= read_partition_names(open_location(str(part.folder))).stream_ids

    for source in sources:
        source.check_stream_ids(topic_ids, positions)
        topic_ids |= source.stream_ids()
    return topic_ids


def _save_topic_ids(topic_ids: dict[str, str], folder: Path) -> None:
    """Save the IDs in the joiner's state folder. The state itself has the names of the partitions."""
    from trilith.ps.store.opening import open_location
    from trilith.ps.store.records.partition_names import PartitionNames, write_partition_names

    write_partition_names(open_location(str(folder)), PartitionNames((), topic_ids))


def _check_state_is_current(
    sinks: Sequence[KafkaSink], part: _JoinerPartSettings, topic: str
) -> None:
    """Raise JoinStoreError if the topic is ahead of this joiner's state, because it last ran with another state folder."""
    from trilith.ingest.joiner.store import JoinState, has_pending_examples

    state = part.saved or JoinState()
    # The mark is a digest of a commit's input. If the last commit's examples are still pending, an append with the
    # same sequence number but another mark came from another state.
    mark = state.mark if part.saved is not None and has_pending_examples(part.folder) else None
    if any(sink.is_ahead_of(state.sequence, mark) for sink in sinks):
        raise JoinStoreError(
            f"the joiner state in {part.folder} is behind the examples in topic {topic}, which were written "
            "from another folder. If that joiner runs, leave it, and set join.joiners so that the server "
            "runs none. Otherwise, move its folder here, or join into a new topic"
        )


def _folder_identity(folder: Path) -> int:
    """Return a hash that distinguishes a state folder from its copies, on this machine and on others."""
    # The folder may not exist yet, so take the device of its nearest existing ancestor.
    ancestor = next(path for path in folder.absolute().parents if path.exists())
    device = ancestor.stat().st_dev
    return zlib.crc32(
        f"{socket.gethostname()} {device} {folder.resolve()}".encode(errors="replace")
    )
