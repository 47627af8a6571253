"""Replay recorded requests from a file or an event stream.

Three formats work: impressions that a server logged (serve.impressions), any table with the model's columns,
and JSON objects with a context and candidates, as `trilith predict --json` prints them.
"""

from __future__ import annotations

import json
import re
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.serving.requests import packed_request
from trilith.serving.server.impression_columns import REQUEST

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    import pyarrow as pa

    from trilith.serving import predict_pb2 as pb

    Row = Mapping[str, Any]

# A JSON file is read at once, up to this many characters.
_MOST_TEXT = 256 << 20
_SPACE = re.compile(r"\s*")


def read_requests(
    path: str, features: Sequence[pb.Feature], candidates: int
) -> Iterator[pb.PredictRequest]:
    """Yield the packed requests of a file, URL or stream folder in order. Raises SourceSpecError or SourceError.

    Consecutive rows with the same request_id form one request. Without that column, every `candidates` rows
    do. Columns that the model does not read are dropped.
    """
    multi_valued = {feature.name for feature in features if feature.multi_valued}
    objects = _read_json_requests(path)
    if objects is not None:
        for context, rows in objects:
            yield _pack_request(context, rows, multi_valued)
        return

    names = {feature.name for feature in features}
    for rows in _group_requests(_read_batches(path), names, candidates, path):
        yield _pack_request({}, rows, multi_valued)


def _pack_request(context: Row, rows: Sequence[Row], multi_valued: set[str]) -> pb.PredictRequest:
    """Pack a request, moving columns that are equal in all rows into the context."""
    columns = {
        name: [_split_multi_value(row.get(name), name in multi_valued) for row in rows]
        for name in dict.fromkeys(name for row in rows for name in row)
    }
    common = {
        name: values[0]
        for name, values in columns.items()
        if len(rows) > 1 and all(value == values[0] for value in values)
    }
    if len(common) == len(columns):
        common = {}  # the candidates need at least one column

    context_values = {
        name: _split_multi_value(value, name in multi_valued) for name, value in context.items()
    }
    candidates = {name: values for name, values in columns.items() if name not in common}
    return packed_request({**context_values, **common}, candidates)


def _split_multi_value(value: Any, is_multi_valued: bool) -> Any:
    if is_multi_valued and isinstance(value, str):
        return value.split("|") if value else None
    return value


def _group_requests(
    batches: Iterable[pa.RecordBatch], names: set[str], size: int, path: str
) -> Iterator[list[Row]]:
    rows: list[Row] = []
    previous_id: Any = None
    for batch in batches:
        known = [name for name in batch.schema.names if name in names]
        if not known:
            raise SourceSpecError(
                f"{path} has none of the columns that the model reads: {', '.join(sorted(names))}"
            )

        has_ids = REQUEST in batch.schema.names
        ids = batch.column(REQUEST).to_pylist() if has_ids else [None] * batch.num_rows
        for row, request_id in zip(batch.select(known).to_pylist(), ids, strict=True):
            starts_request = (request_id != previous_id) if has_ids else (len(rows) >= size)
            if rows and starts_request:
                yield rows
                rows = []
            rows.append(row)
            previous_id = request_id
    if rows:
        yield rows


def _read_batches(path: str) -> Iterator[pa.RecordBatch]:
    from trilith.ingest.sources.file_access.files import find_files
    from trilith.ingest.sources.log_source import LogSource
    from trilith.job.opening.file import all_columns_reader

    if Path(path).is_dir():
        stream = LogSource(Path(path), follow=False)
        reads = (stream.read(partition, 0) for partition in stream.partitions())
    else:
        reads = (all_columns_reader(file).read(file, 0) for file in find_files(path))
    return (chunk.columns for chunks in reads for chunk in chunks if chunk.columns.num_rows)


def _read_json_requests(path: str) -> Iterator[tuple[Row, list[Row]]] | None:
    """Return the context and candidates of each object in a JSON file, or None for other files."""
    file = Path(path)
    if file.suffix not in {".json", ".jsonl", ".ndjson"} or not file.is_file():
        return None
    with file.open(encoding="utf-8", errors="replace") as opened:
        text = opened.read(_MOST_TEXT)
    documents = _iter_json_values(file, text)
    first = next(documents, None)
    if not isinstance(first, dict) or "candidates" not in first:
        return None
    return _parse_json_requests(file, _iter_json_values(file, text))


def _parse_json_requests(file: Path, documents: Iterable[Any]) -> Iterator[tuple[Row, list[Row]]]:
    for number, document in enumerate(documents):
        rows = document.get("candidates") if isinstance(document, dict) else None
        if not rows or not all(isinstance(row, dict) for row in rows):
            raise SourceError(
                file.name, number, "not a request; expected an object with a context and candidates"
            )
        yield document.get("context") or {}, rows


def _iter_json_values(file: Path, text: str) -> Iterator[Any]:
    """Yield the JSON values in `text`, ignoring a last value truncated by the size limit."""
    decoder = json.JSONDecoder()
    position = _skip_whitespace(text, 0)
    for number in count():
        if position == len(text):
            return
        try:
            value, end = decoder.raw_decode(text, position)
        except ValueError as error:
            if len(text) >= _MOST_TEXT:
                return
            raise SourceError(file.name, number, f"not JSON: {error}") from error
        yield value
        position = _skip_whitespace(text, end)


def _skip_whitespace(text: str, position: int) -> int:
    match = _SPACE.match(text, position)
    return position if match is None else match.end()
