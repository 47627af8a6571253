"""The join section of a job: checked as a whole, and opened, with its streams, its state, and a joiner that runs until told to stop."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from trilith.cluster.job.job_columns import named_columns
from trilith.cluster.job.live_sources import EmbeddedLogSource
from trilith.cluster.job.open_kafka import check_registry, client_settings, registry_of
from trilith.cluster.job_document import ErrorLocations
from trilith.ps.clock import SystemClock
from trilith.worker.errors import JoinSpecError, JoinStoreError
from trilith.worker.joiner.spec import ITEM, REQUEST, SCORE, TIME, JoinSpec, LabelSpec

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.cluster.job.job_file import Job
    from trilith.cluster.job.join import JoinSection
    from trilith.worker.joiner.process import JoinPlan
    from trilith.worker.sink import EventSink
    from trilith.worker.stream.events import Source

    # Impressions, actions, and where examples go.
    Streams = tuple[Source, Source, EventSink]

# Hidden, so that no stream has this name.
_STATE = ".joined"


def join_spec(job: Job, errors: ErrorLocations) -> JoinSpec | None:
    """How examples are made; None: the job joins nothing. Raises JobFileError."""
    section = job.settings.join
    if section is None:
        return None
    streams = [section.impressions, section.actions, section.examples]
    if len({*streams}) < len(streams):
        errors.refuse(
            ("join",), "impressions, actions and examples share a stream; give each its own"
        )
    if section.kafka is not None:
        check_registry(section.kafka, errors, "join", "kafka")
    with errors.located_at("join"):
        return JoinSpec(
            tuple(
                LabelSpec(
                    name,
                    name if label.action is None else label.action,
                    _microseconds(label.window),
                    label.value,
                    label.delay,
                )
                for name, label in section.labels.items()
            ),
            section.policy,
            None if section.first_window is None else _microseconds(section.first_window),
            _microseconds(section.remember),
            tallied_columns(job),
        )


def tallied_columns(job: Job) -> frozenset[str] | None:
    """What records have that are only counted (worker.joiner.spec.JoinSpec); None: examples are counted as they come.

    They can be where what is shown is written with what the stream knew, as the model saw it. What means are made of comes with the
    examples alone.
    """
    settings = job.settings
    if settings.join is None or settings.serve.impressions is None:
        return None
    if settings.statistics is None:
        if not any(one.feature().is_remembered for one in settings.features):
            return None
    elif settings.statistics != "auto" and settings.statistics.mean:
        return None
    checked = () if settings.guard is None else settings.guard.columns
    page = settings.train.metrics.impression_column
    names = {*named_columns(job), *checked, REQUEST, ITEM, SCORE, *([page] if page else [])}
    # A member lies in the column whose name comes first.
    return frozenset(name[:i] for name in names for i, sign in enumerate(f"{name}.") if sign == ".")


def _microseconds(seconds: float) -> int:
    """Of a duration of the job file."""
    return int(seconds * 1_000_000)


def streams_folder(job: Job) -> Path:
    """Where the streams are that the job joins, or takes events for."""
    events, join = job.settings.events, job.settings.join
    path = (None if join is None else join.path) or ("events" if events is None else events.folder)
    return job.document.path(str(path))


def awaits_first_events(job: Job) -> bool:
    """Whether the job learns from a stream that it makes itself, and has not begun to make."""
    source = job.settings.source
    if not isinstance(source, EmbeddedLogSource) or not (job.settings.events or job.settings.join):
        return False
    path = job.document.path(source.path)
    return path.is_relative_to(streams_folder(job)) and not path.exists()


@contextmanager
def open_join(
    job: Job, part: int = 0, parts: int = 1, *, follow: bool = True
) -> Iterator[JoinPlan]:
    """What a joiner needs, open for as long as it runs. part: which of several joiners it is, from 0 on.

    follow: go on as the streams grow; else all windows end with them. Raises JobFileError,
    worker.errors.SourceError, SinkError, JoinSpecError, JoinStoreError.
    """
    from trilith.worker.joiner.process import JoinPlan, consumer_of

    errors, section = ErrorLocations(job.document), job.settings.join
    if not 0 <= part < parts:
        raise JoinSpecError(f"part {part + 1} of {parts}: there is none; count from 1")
    spec = join_spec(job, errors)
    if section is None or spec is None:
        errors.refuse(("join",), "is missing; say what to join, as in join: {labels: {click: …}}")
    folder, consumer = streams_folder(job), consumer_of(part, parts)
    state = folder / _STATE / section.examples
    others = [one.name for one in state.glob("*")]
    if any(name not in {consumer_of(n, parts) for n in range(parts)} for name in others):
        raise JoinStoreError(
            f"{state} was written in another number of parts ({', '.join(sorted(others))}); keep that number, or "
            "join into a new stream"
        )
    opened = _log_streams if section.kafka is None else _topics
    with opened(job, section, errors, part, parts, follow=follow) as (impressions, actions, sink):
        yield JoinPlan(
            spec,
            impressions,
            actions,
            sink,
            state / consumer,
            memory_bytes=section.memory,
            commit_every_s=section.commit_every,
            lateness_us=_microseconds(section.lateness),
            idle_s=section.idle,
            max_ahead_us=_microseconds(section.max_ahead),
            part=part,
            parts=parts,
        )


@contextmanager
def _log_streams(
    job: Job, section: JoinSection, errors: ErrorLocations, part: int, parts: int, *, follow: bool
) -> Iterator[Streams]:
    """Streams of the embedded log."""
    from trilith.worker.joiner.process import consumer_of
    from trilith.worker.log.streams import LogStreams
    from trilith.worker.sources.log_source import LogSource

    del errors
    folder, skip_lost = streams_folder(job), section.on_lost == "skip"
    # Numbered streams in one folder are the partitions of a source.
    within, name = (
        (folder, section.examples) if parts == 1 else (folder / section.examples, str(part))
    )
    with LogStreams(within, SystemClock()) as streams:
        yield (
            LogSource(
                folder / section.impressions, follow=follow, skip_lost=skip_lost, is_timed=True
            ),
            LogSource(folder / section.actions, follow=follow, skip_lost=skip_lost, is_timed=True),
            streams.sink(name, consumer_of(part, parts)),
        )


@contextmanager
def _topics(
    job: Job, section: JoinSection, errors: ErrorLocations, part: int, parts: int, *, follow: bool
) -> Iterator[Streams]:
    """Topics of a broker; each part has a partition of the examples to itself."""
    from trilith.worker.joiner.process import consumer_of
    from trilith.worker.kafka.connection import KafkaTopic
    from trilith.worker.kafka.sink import KafkaSink
    from trilith.worker.kafka.source import KafkaSource, KafkaView

    kafka = section.kafka
    assert kafka is not None  # noqa: S101  # who calls this has looked
    settings = client_settings(kafka, job.document.folder, errors, "join", "kafka")
    view = KafkaView(
        kafka.payload,
        follow=follow,
        skip_lost=section.on_lost == "skip",
        vouch=follow,
        registry=registry_of(kafka, job.document.folder, errors, "join", "kafka"),
        counted_us=TIME,
    )
    yield (
        KafkaSource(KafkaTopic(kafka.servers, section.impressions, settings), view),
        KafkaSource(KafkaTopic(kafka.servers, section.actions, settings), view),
        KafkaSink(
            KafkaTopic(kafka.servers, section.examples, settings), consumer_of(part, parts), part
        ),
    )
