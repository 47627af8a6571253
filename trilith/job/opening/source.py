"""Open the source section of a job as a Source."""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from trilith.base.redaction import redact_url
from trilith.ingest.errors import SourceError
from trilith.ingest.joiner.spec import POSITION
from trilith.ingest.kafka.payload import is_metadata_column
from trilith.ingest.sources.changes.changed_files import NOT_COMPARED, ComparedColumns
from trilith.ingest.sources.checks.missing_columns import find_missing_columns
from trilith.ingest.sources.checks.unrelated_files import DataFileFinder, RelatedFilesReader
from trilith.ingest.sources.datasets.movielens import open_movielens, open_movietweetings
from trilith.ingest.sources.datasets.synthetic import (
    ClickStreamSpec,
    SyntheticClicks,
    WideStreamSpec,
    WideSyntheticClicks,
)
from trilith.ingest.sources.external import ExternalRecords
from trilith.ingest.sources.file_access.constant_columns import ConstantColumnsReader
from trilith.ingest.sources.file_access.files import would_include
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.followed_files import FollowedFiles
from trilith.ingest.sources.formats.sparse.companions import COMPANION_SUFFIXES
from trilith.ingest.sources.nested.stored_columns import column_names
from trilith.ingest.sources.ordering.ordered import OrderedReader
from trilith.ingest.stream.joiner_marks import ACTION_DELAY, COUNTER, FINAL_LABEL
from trilith.job.opening.events import events_address, resolve_events_section
from trilith.job.opening.formats import ReadOptions, make_reader
from trilith.job.recipe.examples import (
    resolve_deduplication,
    resolve_event_time,
    resolve_timestamps,
)
from trilith.job.schema.columns import (
    attribute_columns,
    interpreted_columns,
    number_columns,
    reject_missing_column,
    serving_columns,
)
from trilith.job.schema.compatibility import require_compatible
from trilith.job.schema.document import url_or_path
from trilith.job.schema.live_sources import EmbeddedLogSource, KafkaSourceSection
from trilith.job.schema.problems import did_you_mean
from trilith.job.schema.sources import (
    JsonlSource,
    MovieLensSource,
    MovieTweetingsSource,
    ParquetSource,
)
from trilith.job.schema.tables_alone import ExternalSource
from trilith.job.tasks import task_of
from trilith.model.assembly.catalog_updates import CLEARED, MARK
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.columns.arrow import is_list
from trilith.model.columns.packed import packed_statistic_names

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ingest.events_service.served_log import ServedLogSource
    from trilith.ingest.events_service.settings import EventsServiceSection
    from trilith.ingest.sources.csv.id_fields import IdColumns
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.sources.formats.columnar import ColumnarReader
    from trilith.ingest.sources.log_source import LogSource
    from trilith.ingest.sources.ordering.shuffled import ShuffleRule
    from trilith.ingest.sources.tables.lake_table import LakeTable
    from trilith.ingest.stream.source import Source
    from trilith.job.schema.event_source import FilesSource
    from trilith.job.schema.job_file import LoadedJob
    from trilith.job.schema.sources import SourceSection

# The columns with which a joiner marks its records. Logs and Kafka topics are always read with them.
_JOINER_MARKS = (COUNTER, ACTION_DELAY, FINAL_LABEL)


def open_source(
    job: LoadedJob,
    columns: Sequence[str],
    *,
    also: Sequence[str] = (),
    follow: bool = False,
    events_at: str | None = None,
    ids: IdColumns | None = None,
    shuffle: ShuffleRule | None = None,
) -> Source:
    """Open a job's data source. Raises JobFileError, or SourceError if there is nothing to read.

    columns: The required columns.
    also: Optional columns, which are read if present.
    follow: Wait for new records, unless the job file says otherwise.
    events_at: Read the job's streams through the events service at this host:port, not from disk.
    ids: The columns that the reader may hash directly to feature IDs, without creating strings.
    shuffle: How to shuffle files.
    """
    section: SourceSection | ExternalSource = job.settings.source
    order_by = getattr(section, "order_by", None)
    wanted = [*columns, order_by] if order_by else list(columns)

    with job.located_at("source"):
        path = source_path(job) or ""
        match section:
            case ExternalSource():
                return ExternalRecords()
            case MovieLensSource():
                return open_movielens(path, order_by=order_by)
            case MovieTweetingsSource():
                return open_movietweetings(path, order_by=order_by)
            case ClickStreamSpec():
                return SyntheticClicks(section)
            case WideStreamSpec():
                return WideSyntheticClicks(section)
            case EmbeddedLogSource():
                return _open_log(
                    job, section, wanted, also=also, follow=follow, events_at=events_at
                )
            case KafkaSourceSection():
                from trilith.job.opening.kafka import open_kafka

                # Kafka messages have one field per statistic, so replace each packed column with its statistics' names.
                optional = [
                    part for name in also for part in packed_statistic_names(name) or [name]
                ]
                fields = [*wanted, *optional, *_JOINER_MARKS]
                used = interpreted_columns(job)
                topic = open_kafka(section, job.document, fields, follow=follow, used=used)
                _check_columns(job, wanted, topic.known_columns())
                return topic

    return _open_files(job, section, path, wanted, also, ids, shuffle)


def _open_files(
    job: LoadedJob,
    section: FilesSource,
    path: str,
    wanted: list[str],
    also: Sequence[str],
    ids: IdColumns | None,
    shuffle: ShuffleRule | None,
) -> Source:
    """Open a source of files, or of a Delta or Iceberg table. See open_source() for the arguments."""
    with job.located_at("source"):
        _check_no_output_overlap(job, path)
        wanted = list(dict.fromkeys(wanted))
        optional_attributes = sorted(attribute_columns(job).intersection(also))
        file_reader = _make_job_reader(job, wanted, ids, optional_attributes)
        if isinstance(section, ParquetSource):
            table = _try_open_table(section, path)
            if table is not None:
                return _open_table_source(job, section, table, wanted, also, shuffle)

        list_files = DataFileFinder(path, COMPANION_SUFFIXES)
        if also:
            # The first reader serves to find the optional columns that exist. Replace it with one that reads them too.
            present = _present_optional_columns(job, file_reader, list_files(), also)
            file_reader = _make_job_reader(job, [*wanted, *present], ids)

        if section.follow:
            require_compatible(job.document, "followed source")
        essential = _essential_columns(job, wanted)
        # A followed source finds new files as it runs, so the callback returns its current list. The callback refers
        # to `live` and `files`, which are assigned below because a followed source needs this reader.
        reader: Reader = RelatedFilesReader(
            file_reader,
            wanted,
            essential,
            lambda: files if live is None else live.files,
            lambda names: _make_job_reader(job, names, None),
            optional=set(wanted).difference(_required_columns(job, wanted)),
        )
        reader = ConstantColumnsReader(reader, wanted)
        compared = _compared_columns(job, wanted)
        live = FollowedFiles(reader, list_files, compared=compared) if section.follow else None
        files = live.files if live is not None else list_files()

        # `missing` lists the required columns that no file has, and `known` lists the columns that exist.
        missing: Sequence[str] = ()
        known: Sequence[str] = ()
        if files:
            missing, known = find_missing_columns(
                files, file_reader, _required_columns(job, wanted)
            )
        if not missing and _expects_attributes(job):
            attributes = sorted(attribute_columns(job).intersection([*wanted, *also]))
            absent, existing = find_missing_columns(files, file_reader, attributes)
            _warn_of_absent_attributes(path, tuple(absent), tuple(existing))

    if missing:
        reject_missing_column(job, missing[0], known)
    if job.settings.train.metrics.group_by and job.settings.explode is None and files:
        _check_group_by(job, reader, files[0])
    if live is not None:
        return live
    return FileSource(files, _apply_order_by(job, reader), list_files, shuffle, compared=compared)


def _present_optional_columns(
    job: LoadedJob, reader: Reader, files: Sequence[DataFile], optional: Sequence[str]
) -> list[str]:
    """Return the optional columns that the files have, or may have in later records."""
    present = {*_existing_columns(reader, files, optional), *_optional_impression_columns(job)}
    if isinstance(job.settings.source, JsonlSource):
        present |= {MARK, CLEARED}  # the first records of a file may lack these members
    return [name for name in optional if name in present]


def _expects_attributes(job: LoadedJob) -> bool:
    """Return whether the source is a stage that should have the attributes. A history with a catalog need not."""
    stages = job.settings.stages
    if stages is None:
        return False
    is_history = stages.history == job.settings.source
    return not (is_history and stages.items)


def _make_job_reader(
    job: LoadedJob, columns: list[str], ids: IdColumns | None, known: Sequence[str] = ()
) -> Reader:
    """Return a reader for the given columns of a job's source files. See ReadOptions for `ids` and `known`."""
    section: Any = job.settings.source
    # With a store, a later run may resume the file, so an unterminated last line is not final.
    are_final = job.settings.store is None and not section.follow
    # Do not hash IDs while parsing in two cases. Sorting a file would hold both its lines and the hashes in memory.
    # A name such as "user.id" may refer to JSON inside another column, whose text is then needed.
    if section.order_by or any("." in name for name in columns):
        ids = None
    used = interpreted_columns(job)
    options = ReadOptions(columns, number_columns(job), known, are_final, ids, used)
    return make_reader(section, options)


@cache  # a source is opened several times
def _warn_of_absent_attributes(path: str, absent: Sequence[str], known: Sequence[str]) -> None:
    for name in absent:
        message = "%s has no column %s, so this attribute must come from other records%s"
        logging.getLogger(__name__).warning(
            message, redact_url(path), name, did_you_mean(name, known)
        )


def _required_columns(job: LoadedJob, wanted: Sequence[str]) -> list[str]:
    """Return the columns that files must have."""
    optional = serving_columns(job)
    stages = job.settings.stages
    if stages is not None and stages.history == job.settings.source:
        optional |= attribute_columns(job)  # attributes may come from the catalog or live stream
    return [name for name in wanted if name not in optional]


def _apply_order_by(job: LoadedJob, reader: Reader) -> Reader:
    order_by = getattr(job.settings.source, "order_by", None)
    if order_by is None:
        return reader
    time = resolve_timestamps(job)
    by_time = time if time is not None and time.column == order_by else None
    return OrderedReader(reader, order_by, by_time)


def _try_open_table(section: ParquetSource, path: str) -> LakeTable | None:
    """Open the source as a Delta or Iceberg table, or return None if it consists of plain files."""
    from trilith.ingest.sources.tables.opening import open_catalog_table, open_table

    if section.catalog is not None:
        return open_catalog_table(section.path, section.catalog)
    return open_table(path)


def _open_table_source(
    job: LoadedJob,
    section: ParquetSource,
    table: LakeTable,
    wanted: Sequence[str],
    also: Sequence[str],
    shuffle: ShuffleRule | None,
) -> Source:
    """Open a Delta or Iceberg table as a source that reads the table's current data files."""
    from trilith.ingest.sources.tables.source import TableSource

    if section.follow:
        require_compatible(job.document, "Delta or Iceberg table")

    known = column_names(table.schema)
    for name in table.missing_columns(_required_columns(job, wanted)):
        reject_missing_column(job, name, known)
    wanted = [*wanted, *(name for name in also if name in known)]
    reader = cast("ColumnarReader", make_reader(section, ReadOptions(wanted)))
    return TableSource(
        table,
        wanted,
        opener=reader.opener,
        max_record_bytes=reader.max_record_bytes,
        ordered=lambda reader: _apply_order_by(job, reader),
        event_time=resolve_timestamps(job),
        reopen=partial(_try_open_table, section, source_path(job) or ""),
        shuffle=shuffle,
    )


def _existing_columns(reader: Reader, files: Sequence[DataFile], names: Sequence[str]) -> list[str]:
    """Return the `names` that the first or the last file has."""
    sampled = [files[0], files[-1]] if len(files) > 1 else files
    known: set[str] = set()
    for file in sampled:
        with suppress(SourceError):
            known.update(reader.columns(file))
    return [name for name in names if name in known]


def _optional_impression_columns(job: LoadedJob) -> list[str]:
    """Return the position and label columns of impressions, which are read even if the sampled files lack them.

    An impression that was read without its label would be mistaken for a positive event.
    """
    label = job.settings.label
    if task_of(job).selection is None:
        return []
    return [POSITION] if label is None else [POSITION, label.column]


def _essential_columns(job: LoadedJob, wanted: Sequence[str]) -> Sequence[str]:
    """Return the label and time columns, by which data files are recognized, or all `wanted` if it has neither."""
    time = resolve_timestamps(job)
    names = {*task_of(job).target().columns, *([] if time is None else [time.column])}
    return [name for name in wanted if name in names] or wanted


def _compared_columns(job: LoadedJob, wanted: Sequence[str]) -> ComparedColumns:
    time = resolve_timestamps(job)
    names = list(dict.fromkeys([*_essential_columns(job, wanted), *wanted]))
    unique = resolve_deduplication(job)
    if unique is None:
        labels = [label.column for label in job.settings.label_sections]
        return ComparedColumns(names, time, labels=labels)
    if unique.within_s is None:
        return NOT_COMPARED  # files may overlap, because training remembers every event

    clock = resolve_event_time(job)
    if not isinstance(clock, OffsetClock):
        return ComparedColumns(names, time, unique.within_s)
    records = unique.within_s * 1e6 / (clock.step_us * unique.each)
    names = list(dict.fromkeys([unique.column, *names]))
    return ComparedColumns(names, unique_within_records=records)


def _check_no_output_overlap(job: LoadedJob, source: str) -> None:
    """Raise JobFileError if the source's path also matches the job's quarantine file or checkpoint store."""
    settings = job.settings
    folder = job.document.folder
    quarantine = settings.train.quarantine
    store = settings.store
    if quarantine is not None and would_include(source, folder / quarantine):
        job.reject(
            ("train", "quarantine"),
            "the quarantine file is among the files that source reads, so the next run would train on "
            "it; name a file elsewhere",
        )

    url = "" if store is None else url_or_path(store.url, folder)
    # Test the path of a typical file in a local store.
    is_local = bool(url) and "://" not in url
    if is_local and would_include(source, Path(url, "blocks", "block")):
        job.reject(
            ("store", "url"),
            "the store is among the files that source reads, so checkpoints would be read as events; "
            "name a folder elsewhere",
        )


def _open_log(
    job: LoadedJob,
    section: EmbeddedLogSource,
    columns: list[str],
    *,
    also: Sequence[str],
    follow: bool,
    events_at: str | None,
) -> LogSource | ServedLogSource:
    """Open an event log. See open_source() for the arguments.

    The log is read through the events service if `events_at` is given and the log is one of that service's streams.
    Otherwise it is read from disk.
    """
    path = source_path(job) or ""
    if "://" in path:
        job.reject(("source", "path"), "an event log must be a local folder, not a URL")
    follow = follow if section.follow is None else section.follow
    if follow:
        require_compatible(job.document, "followed source")

    names = list(dict.fromkeys([*columns, *also, *_JOINER_MARKS]))
    skip_lost = section.on_lost == "skip"
    events = resolve_events_section(job)
    is_received = events is not None and is_events_stream(path, events)

    source: LogSource | ServedLogSource
    if events_at is None or events is None or not is_received:
        from trilith.ingest.sources.log_source import LogSource

        if is_received and not follow and not Path(path).exists():
            problem = f"{path} holds no log yet; start this job with `trilith serve`, which receives its events"
            raise SourceError(Path(path).name, 0, problem)
        source = LogSource(
            Path(path),
            names,
            follow=follow,
            begin=section.begin,
            skip_lost=skip_lost,
            owns_all_streams=is_received,
        )
    else:
        from trilith.ingest.events_service.served_log import ServedLogSource

        source = ServedLogSource(
            events_address(events, events_at),
            Path(os.path.normpath(path)).name,
            names,
            follow=follow,
            begin=section.begin,
            skip_lost=skip_lost,
            folder=Path(os.path.normpath(path)),
        )
    _check_columns(job, columns, source.known_columns())
    return source


def is_events_stream(path: str, events: EventsServiceSection) -> bool:
    """Return whether the events service can serve the log at this path."""
    return Path(os.path.normpath(path)).parent == Path(os.path.normpath(events.folder))


def _check_columns(job: LoadedJob, columns: Sequence[str], known: Sequence[str]) -> None:
    """Raise JobFileError if the job reads a column that no record of a non-empty stream has.

    `known` lists the columns that the stream has, and is empty for an empty stream. These columns may be absent:

    - Features, if the stream comes from logged impressions, because clients may omit features.
    - Attributes, if the job has historical data, which may supply them.
    - In a feed, the columns that only events or only impressions have.
    """
    settings = job.settings
    columns_of = settings.feature_columns
    omissible = task_of(job).omissible_columns()
    if settings.join is not None and settings.serve.impressions is not None:
        omissible.update(columns_of.values())
        omissible.update(
            name for column in (settings.computed or {}).values() for name in column.of
        )
    if settings.stages is not None:
        omissible.update(
            columns_of[feature.name]
            for feature in settings.features
            if getattr(feature, "attribute_of", None)
        )

    missing = [
        name
        for name in columns
        if known and name not in known and name not in omissible and not is_metadata_column(name)
    ]
    if missing:
        reject_missing_column(job, missing[0], known)


def _check_group_by(job: LoadedJob, reader: Reader, file: DataFile) -> None:
    """Reject a metrics group_by column that holds lists in the file's first records."""
    try:
        head = reader.head(file)
    except SourceError:
        return
    if head is None:
        return

    kinds = {field.name: field.type for field in head.columns.schema}
    for name in job.settings.train.metrics.group_by:
        if name in kinds and is_list(kinds[name]):
            job.reject(
                ("train", "metrics", "group_by"),
                f"found {name}, which holds lists; name a column with one value for each example",
            )


def source_path(job: LoadedJob) -> str | None:
    path: str | None = getattr(job.settings.source, "path", None)
    return None if path is None else url_or_path(path, job.document.folder)
