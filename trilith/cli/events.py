"""The `trilith events` commands: append to, inspect and serve event streams."""

from __future__ import annotations

import json
from itertools import takewhile
from pathlib import Path  # noqa: TC003  # typer reads it
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.base import formatting
from trilith.cli.exit_codes import Exit, exit_on_error
from trilith.cli.terminal.access_options import AccessOptions, with_access_options  # typer reads it
from trilith.job.opening.formats import FORMATS_TEXT

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import pyarrow as pa

    from trilith.ps.store.removals.notice import Notice


_HELP = """Append to, inspect and serve the event streams that jobs train on.

\b
Examples:
  trilith events serve events
  trilith events append clicks.jsonl --stream clicks
  trilith events tail events/clicks
"""
_LISTEN = "127.0.0.1:8600"
# The message about an unreadable record shows this much of it.
_SHOWN_CHARS = 200
# For standard input, the progress line is updated once per this many records.
_REPORTED_EVERY = 1_000
# Print a notice if the service does not respond within this time.
_CALL_TIMEOUT_S = 2.0
# The interval between checks for Ctrl-C.
_WAIT_S = 0.2

events_app = typer.Typer(help=_HELP, no_args_is_help=True)


@events_app.command()
@with_access_options("events")
def append(
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE|-",
            help="A file or URL with the records, or - to stream JSON lines from standard input.",
        ),
    ],
    stream: Annotated[str, typer.Option("--stream", "-s", help="The stream to append to.")],
    target: Annotated[
        str,
        typer.Option("--target", "-t", metavar="HOST:PORT", help="Address of the events service."),
    ] = _LISTEN,
    kind: Annotated[
        str | None,
        typer.Option(
            "--format",
            metavar="FORMAT",
            help=f"File format: {FORMATS_TEXT}. Default: inferred from the content, or else the file name.",
        ),
    ] = None,
    *,
    access: AccessOptions,
) -> None:
    """Send records to a stream of an events service, with exactly-once delivery.

    The command returns when all records are durable. Unreadable records are skipped and counted, and cause
    exit code 5. Records without event_ts_us are stamped with the current time.

    \b
    Examples:
      trilith events append clicks.jsonl --stream clicks
      trilith events append clicks.parquet --stream clicks --target 127.0.0.1:8600
      tail -F clicks.jsonl | trilith events append - --stream clicks
    """
    with exit_on_error(file):
        from trilith.cli.terminal.console import make_console
        from trilith.ingest.events_service.client import EventsClient

        skipped = _SkippedRecords()
        appended = 0
        step = f"appending to {formatting.shorten(stream, 40)}"
        with (
            make_console(stderr=True).status(step, spinner="line") as line,
            EventsClient(target, token=access.token, tls=access.tls) as client,
        ):
            if not client.answers(_CALL_TIMEOUT_S):
                line.console.print(
                    f"no events service responds at {target} yet; retrying. You can start one with "
                    "trilith events serve FOLDER",
                    soft_wrap=True,
                    markup=False,
                )

            records = _read_stdin(skipped) if file == "-" else _read_batches(file, kind, skipped)
            # Standard input yields single records as dicts, and files yield batches.
            for item in records:
                client.append(stream, item)
                appended += 1 if isinstance(item, dict) else item.num_rows
                if not isinstance(item, dict) or appended % _REPORTED_EVERY == 0:
                    line.update(f"{step}: {appended:,} records")

    typer.echo(f"{stream}: {appended:,} records appended", err=True)
    if skipped.count:
        typer.echo("\n".join([*skipped.examples, f"{skipped.count:,} left out"]), err=True)
        raise typer.Exit(Exit.UNUSABLE)


class _SkippedRecords:
    """Counts unreadable records and keeps descriptions of the first few."""

    def __init__(self) -> None:
        self.count = 0
        self.examples: list[str] = []

    def add(self, number: int, reason: str, record: str) -> None:
        self.count += 1
        if self.count <= formatting.REASONS_SHOWN:
            self.examples.append(f"record {number:,}: {reason}: {record[:_SHOWN_CHARS]}")


def _read_stdin(skipped: _SkippedRecords) -> Iterator[dict[str, Any]]:
    from trilith.ingest.sources.formats.json_records import parse_object_leniently
    from trilith.ingest.sources.text.object_lines import iter_json_records
    from trilith.ingest.sources.text.records import printable_text

    stream = typer.get_binary_stream("stdin")
    for number, record in enumerate(iter_json_records(iter(stream.readline, b""))):
        value = parse_object_leniently(record)  # the object, or the reason why it is invalid
        if isinstance(value, dict) and value:
            yield value
        else:
            reason = value if isinstance(value, str) else "an empty JSON object"
            skipped.add(number, reason, printable_text(record))


def _read_batches(
    path: str, kind: str | None, skipped: _SkippedRecords
) -> Iterator[pa.RecordBatch]:
    from trilith.ingest.sources.file_access.files import find_files
    from trilith.job.opening.file import all_columns_reader

    for file in find_files(path):
        for chunk in all_columns_reader(file, kind).read(file, 0):
            for record in chunk.rejected:
                skipped.add(record.offset, record.reason, record.record)
            if chunk.columns.num_rows:
                yield chunk.columns


@events_app.command()
@with_access_options("events")
def serve(
    folder: Annotated[Path, typer.Argument(help="Folder in which to store the streams.")],
    listen: Annotated[str, typer.Option(metavar="HOST:PORT", help="Listen address.")] = _LISTEN,
    *,
    access: AccessOptions,
) -> None:
    """Run a standalone events service that stores incoming records, until Ctrl-C.

    Acknowledged records are durable. To train on a stream, set source: {format: log, path: FOLDER/STREAM} in
    a job file. A non-loopback address requires a token. Enable TLS with --tls-cert and --tls-key, and add
    --tls-ca to require client certificates.

    \b
    Examples:
      trilith events serve events
      trilith events serve events --listen 0.0.0.0:8600
    """
    with exit_on_error(str(folder)):
        from trilith.base.local_path import resolve_local_path
        from trilith.base.rpc.tokens import token_source
        from trilith.cli.signals import StopOnSignal
        from trilith.ingest.events_service.server import EventsServer

        folder = resolve_local_path(str(folder))
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise typer.BadParameter(
                f"cannot create the folder {folder}: {error.strerror}; give another path"
            ) from error

        tokens = [] if access.token is None else [token_source(access.token)]
        with (
            StopOnSignal(reloads=True) as signals,
            EventsServer(folder, listen, tokens=tokens, tls=access.tls) as server,
        ):
            typer.echo(f"accepting events on {server.address}; Ctrl-C stops", err=True)
            signals.stop.wait()


@events_app.command()
def status(
    folder: Annotated[Path, typer.Argument(help="The folder that stores the streams.")],
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as JSON.")] = False,
) -> None:
    """Show each stream's offsets and size, and the positions of its consumers.

    \b
    Examples:
      trilith events status events
      trilith events status events --json
    """
    with exit_on_error(str(folder)):
        streams = _describe_streams(folder)
    if as_json:
        typer.echo(json.dumps(streams, indent=2))
        return

    from rich.table import Table

    from trilith.base import formatting
    from trilith.cli.terminal.console import make_console

    table = Table("stream", "first", "end", "size", "needed by")
    for name, stream in streams.items():
        consumers = ", ".join(
            f"{consumer} from {offset:,}" for consumer, offset in stream["consumers"].items()
        )
        size = formatting.format_bytes(stream["bytes"])
        table.add_row(name, f"{stream['first']:,}", f"{stream['end']:,}", size, consumers)
    make_console().print(table)


def _describe_streams(folder: Path) -> dict[str, dict[str, Any]]:
    """Describe each stream, and each partition in a numbered subfolder such as clicks/0. Raises SourceError."""
    from trilith.base.clock import SystemClock
    from trilith.ingest.errors import SourceError
    from trilith.ingest.log.reader import LogReader
    from trilith.ingest.log.retention import committed_offsets
    from trilith.ingest.log.segment import list_segments
    from trilith.ingest.log.streams import LogStreams
    from trilith.ingest.sources.file_source import natural_key

    names = LogStreams(folder, SystemClock()).names()
    partitions = (
        path for path in folder.glob("*/*") if path.name.isdecimal() and list_segments(path)
    )
    names = sorted(
        [*names, *(str(path.relative_to(folder)) for path in partitions)], key=natural_key
    )
    if not names:
        raise SourceError(folder.name, 0, f"{folder} holds no streams; check the path")

    streams = {}
    for name in names:
        log = LogReader(folder / name)
        streams[name] = {
            "first": log.first_offset,
            "end": log.durable_end().end,
            "bytes": sum(segment.path.stat().st_size for segment in list_segments(log.folder)),
            "consumers": dict(committed_offsets(log.folder)),
        }
    return streams


def _visible_records(records: pa.RecordBatch, notices: Sequence[Notice]) -> list[dict[str, Any]]:
    """Return the records that have none of the deleted IDs in the notices of their log."""
    from trilith.model.columns.packed import unpack_columns

    for notice in notices:
        if deleted := notice.removals.deletions.ids:
            from trilith.model.deleted_ids import deleted_record_mask

            records = records.filter(~deleted_record_mask(records, deleted))
    visible: list[dict[str, Any]] = unpack_columns(records).to_pylist()
    return visible


@events_app.command()
def tail(
    path: Annotated[Path, typer.Argument(metavar="STREAM", help="The folder of the stream.")],
    records: Annotated[
        int, typer.Option("-n", min=0, help="Number of recent records to print per partition.")
    ] = 10,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep printing new records until Ctrl-C.")
    ] = False,
) -> None:
    """Print the newest records of a stream as JSON lines, without those of deleted users.

    \b
    Examples:
      trilith events tail events/clicks
      trilith events tail events/clicks -n 0 --follow | jq .item
    """
    with exit_on_error(str(path)):
        from trilith.ingest.sources.log_source import LogSource

        # Open without following first, because following would create a missing log.
        source = LogSource(path, follow=False)
        if follow:
            source = LogSource(path)
        readers = {
            name: source.read(name, max(0, source.count_records(name) - records))
            for name in source.partitions()
        }

        [board] = source.removal_boards()

        # A reader that follows its partition yields an idle marker when it has caught up, and continues afterward.
        while True:
            notices = board.notices()
            for reader in readers.values():
                for chunk in takewhile(lambda chunk: not chunk.is_idle_marker, reader):
                    for record in _visible_records(chunk.columns, notices):
                        typer.echo(json.dumps(record, default=str, ensure_ascii=False))
            if not follow:
                return
            source.wait(_WAIT_S)
            # Read any new partitions from their start.
            readers |= {
                partition: source.read(partition, 0)
                for partition in source.partitions()
                if partition not in readers
            }
