"""Score a file: read its records, predict them, and write the results in input order."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS
from trilith.model.columns.canonical import as_string
from trilith.model.columns.values import python_value
from trilith.model.value import EXPECTED_VALUE
from trilith.tools.scoring.regrouping import Spill, regroup_by_slate

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.ingest.stream.events import EventChunk
    from trilith.tools.scoring.prediction_file import PredictionWriter
    from trilith.tools.scoring.records import ExampleReader, ScoringExamples
    from trilith.tools.scoring.scorers import Scorer

RECORD = "record"
ITEM = "item"
REJECTED = "rejected"
# The number of records whose output rows are sorted at once.
SORTED_AT_ONCE = 16 * DEFAULT_CHUNK_ROWS


@dataclass(slots=True)
class ScoreCounts:
    """The numbers of input records, of output rows with a prediction, and of rejected rows by reason."""

    records: int = 0
    predictions: int = 0
    rejected: Counter[str] = field(default_factory=Counter)


def prediction_columns(reader: ExampleReader) -> tuple[str, ...]:
    """Return the names of the model's outputs, followed by that of their value if the job sets one."""
    return reader.answers if reader.value is None else (*reader.answers, EXPECTED_VALUE)


def output_columns(reader: ExampleReader, keep: Sequence[str]) -> dict[str, pa.DataType]:
    """Return the output columns and their types. `keep` lists input columns to copy as strings."""
    return {
        RECORD: pa.int64(),
        **({ITEM: pa.int32()} if reader.has_items else {}),
        **dict.fromkeys(keep, pa.string()),
        **dict.fromkeys(prediction_columns(reader), pa.float32()),
        REJECTED: pa.string(),
    }


def score_records(
    chunks: Iterable[EventChunk],
    reader: ExampleReader,
    scorer: Scorer,
    writer: PredictionWriter,
    keep: Sequence[str] = (),
    on_progress: Callable[[int], None] | None = None,
) -> ScoreCounts:
    """Score all records, and write one row per record, or per item if records have lists.

    A record that cannot be scored gets a row with the reason. `on_progress` receives the number of records
    done.
    """
    counts = ScoreCounts()
    types = output_columns(reader, keep)

    def score_chunks(unscored: Iterable[EventChunk]) -> Iterator[tuple[I64, dict[str, list[Any]]]]:
        """Yield the results of _score_chunk(), and add them to `counts`."""
        for chunk in unscored:
            examples = reader.build_examples(chunk) if len(chunk.offsets) else None
            records, rows = _score_chunk(chunk, examples, reader, scorer, keep)
            counts.records += len(chunk.offsets) + len(chunk.rejected) + chunk.skipped
            counts.predictions += rows[REJECTED].count(None)
            counts.rejected.update(reason for reason in rows[REJECTED] if reason is not None)
            yield records, {name: rows[name] for name in types}
            if on_progress is not None:
                on_progress(counts.records)

    if not reader.slate_columns:
        for _, rows in score_chunks(chunks):
            writer.write(rows)
        return counts

    # Slates are scored out of order, so an extra last column keeps the record number to sort by.
    # Predictions are held as float64, which keeps their short decimal form.
    schema = pa.schema(types | dict.fromkeys(prediction_columns(reader), pa.float64()))
    with TemporaryDirectory(prefix="trilith-") as folder:
        by_slate = Spill(Path(folder, "records"))
        unsorted = Spill(Path(folder, "predictions"))
        for records, rows in score_chunks(regroup_by_slate(chunks, reader.slate_keys, by_slate)):
            batch = pa.RecordBatch.from_pydict(rows, schema).append_column("", arrow_array(records))
            unsorted.add(batch, records // SORTED_AT_ONCE)
        for batch in unsorted.drain():
            record_numbers = batch.column(len(types)).to_numpy()  # the extra column
            order = np.argsort(record_numbers, kind="stable")
            for begin in range(0, len(order), DEFAULT_CHUNK_ROWS):
                part = arrow_array(order[begin : begin + DEFAULT_CHUNK_ROWS])
                writer.write(batch.select(range(len(types))).take(part).to_pydict())
    return counts


def _score_chunk(
    chunk: EventChunk,
    examples: ScoringExamples | None,
    reader: ExampleReader,
    scorer: Scorer,
    keep: Sequence[str],
) -> tuple[I64, dict[str, list[Any]]]:
    """Score a chunk. Return each output row's input record number (ascending), and the output columns."""
    # These lists have an entry for each output row. The examples come first, then the rows of the
    # chunk that gave no example, and then the records that could not be read.
    chunk_rows: list[int] = []  # ends before the unreadable records
    items: list[int | None] = []
    reasons: list[str | None] = []
    predicted: dict[int, list[str]] = {}  # by output row, for the usable examples
    if examples is not None:
        # `unusable` maps examples to their reasons, and `without` does so for the rows that gave no example.
        chunk_rows = [*examples.rows.tolist(), *examples.without]
        items += examples.items.tolist()
        reasons += map(examples.unusable.get, range(len(items)))
        reasons += examples.without.values()
        predicted = _predict_as_strings(examples, reader, scorer)
    reasons += [record.reason for record in chunk.rejected]
    items += [None] * (len(reasons) - len(items))
    unreadable = [record.offset for record in chunk.rejected]
    records = np.array(chunk.offsets[chunk_rows].tolist() + unreadable, np.int64)

    order = np.argsort(records, kind="stable").tolist()
    output: dict[str, list[Any]] = {
        RECORD: records[order].tolist(),
        ITEM: [items[row] for row in order],
        REJECTED: [reasons[row] for row in order],
    }
    for label, name in enumerate(prediction_columns(reader)):
        output[name] = [float(predicted[row][label]) if row in predicted else None for row in order]
    for name in keep:
        texts = _column_as_strings(chunk, name) if examples is not None else []
        output[name] = [texts[chunk_rows[row]] if row < len(chunk_rows) else None for row in order]
    return records[order], output


def _predict_as_strings(
    examples: ScoringExamples, reader: ExampleReader, scorer: Scorer
) -> dict[int, list[str]]:
    """Return the predictions of each usable example, by index, with the fewest digits that identify each float32."""
    if not len(examples.usable):
        return {}
    scores: F32 = scorer.score(examples).reshape(-1, len(reader.answers))
    if reader.value is not None:
        scores = np.column_stack([scores, reader.value.expected(scores)])
    return dict(zip(examples.usable.tolist(), scores.astype(str).tolist(), strict=True))


def _column_as_strings(chunk: EventChunk, name: str) -> list[str | None]:
    values = map(python_value, chunk.columns.column(name))
    return [str(value) if isinstance(value, list | dict) else as_string(value) for value in values]
