"""Predict records with an inline engine, in the same way as `trilith score`."""

from __future__ import annotations

from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.tools.scoring.regrouping import Spill, regroup_by_slate
from trilith.tools.scoring.scorers import StoredScorer

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from trilith.base.arrays import F32, I64
    from trilith.engine.engine import Engine
    from trilith.ingest.stream.events import EventChunk
    from trilith.tools.scoring.records import ExampleReader


class Predictions(NamedTuple):
    """The predictions in input order (float32[n, outputs]), with NaN for each record in `rejected`."""

    values: F32
    rejected: dict[int, str]


def predict_chunks(
    engine: Engine, reader: ExampleReader, chunks: Iterable[EventChunk]
) -> Predictions:
    """Predict every record, or every item if records have lists. Raises FeatureError or ServingError."""
    with whole_slates(reader, chunks) as regrouped:
        return _score_chunks(engine, reader, regrouped)


@contextmanager
def whole_slates(
    reader: ExampleReader, chunks: Iterable[EventChunk]
) -> Iterator[Iterable[EventChunk]]:
    """Regroup the records so that no slate spans two chunks, if predictions depend on slates."""
    if not reader.slate_columns:
        yield chunks
        return
    with TemporaryDirectory(prefix="trilith-") as folder:
        yield regroup_by_slate(chunks, reader.slate_keys, Spill(Path(folder, "records")))


def _score_chunks(
    engine: Engine, reader: ExampleReader, chunks: Iterable[EventChunk]
) -> Predictions:
    """Score the chunks, and sort the results by stream offset, which is a record's position in the input."""
    scorer = StoredScorer(engine.predictor)
    outputs = len(reader.answers)
    # These lists grow together: each row of `values` has its record's offset in `offsets`.
    offsets: list[I64] = [np.empty(0, np.int64)]
    values: list[F32] = [np.empty((0, outputs), np.float32)]
    rejected: dict[int, str] = {}

    for chunk in chunks:
        without_examples = {record.offset: record.reason for record in chunk.rejected}
        if len(chunk.offsets):
            # `examples.rows` maps each example to its record's row in the chunk. `usable` and `unusable` refer to
            # examples, and `without` to the rows that gave no example.
            examples = reader.build_examples(chunk)
            example_offsets = chunk.offsets[examples.rows]
            scores = np.full((len(examples.rows), outputs), np.nan, np.float32)
            if len(examples.usable):
                scores[examples.usable] = scorer.score(examples).reshape(-1, outputs)
            offsets.append(example_offsets)
            values.append(scores)

            rejected |= {
                int(example_offsets[index]): why for index, why in examples.unusable.items()
            }
            without_examples |= {
                int(chunk.offsets[row]): why for row, why in examples.without.items()
            }

        # A record that yields no example still gets one row of NaN.
        rejected |= without_examples
        offsets.append(np.fromiter(without_examples, np.int64))
        values.append(np.full((len(without_examples), outputs), np.nan, np.float32))

    order = np.argsort(np.concatenate(offsets), kind="stable")
    return Predictions(np.concatenate(values)[order], dict(sorted(rejected.items())))
