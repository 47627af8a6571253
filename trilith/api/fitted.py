"""The trained part of a Model: its engine, and the checks and warnings around training it."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from trilith.api.blas_threads import one_blas_thread
from trilith.api.errors import warn
from trilith.api.input_data import TableData, passes_wanted
from trilith.api.model_keys import Guesses
from trilith.api.progress_line import progress_line
from trilith.ingest.errors import RecordsError
from trilith.tools.inline.choices import InlineChooser
from trilith.tools.inline.recommendations import InlineRecommender
from trilith.tools.inline.single_records import SingleRecords

if TYPE_CHECKING:
    from trilith.api.input_data import FileData
    from trilith.api.model_keys import Keys
    from trilith.job.job_file import LoadedJob
    from trilith.tools.inline.engine import InlineEngine

# Tables with fewer rows may be equal by chance.
_FEW_ROWS = 32


class Fitted:
    """An engine with the keys that it was built from, including the inferred kinds."""

    def __init__(self, keys: Keys, job: LoadedJob, engine: InlineEngine, given: Keys) -> None:
        self.guesses = Guesses(given, keys)
        self.keys, self.job, self.engine = keys, job, engine
        self.label = engine.plan.examples.label.columns[0]
        self._single: SingleRecords | None = None

    @property
    def single(self) -> SingleRecords:
        if self._single is None:
            self._single = SingleRecords(self.engine)
        return self._single

    @cached_property
    def recommender(self) -> InlineRecommender:
        return InlineRecommender(self.engine)

    @cached_property
    def chooser(self) -> InlineChooser:
        return InlineChooser(self.engine)

    def flushed(self) -> InlineEngine:
        if self._single is not None:
            self._single.flush()
        return self.engine

    def train(self, data: TableData | FileData, *, is_first: bool) -> None:
        """Train on the data, and warn about its problems."""
        engine = self.flushed()
        plan, ledger = engine.plan, engine.ledger
        rows = data.frame.rows if isinstance(data, TableData) else None
        if rows == 0:
            if is_first:
                raise RecordsError("the data has no rows")
            return
        is_few = not is_first and rows is not None and rows < _FEW_ROWS
        passes, records = plan.train.passes, engine.shards[0].trained.records
        self.guesses.records = None
        if isinstance(data, TableData):
            self.guesses.report(self.guesses.contradicted(data.fractions(self.guesses.ids)))
            source = data.source(self.job, plan, f"-{records}" if is_few else "")
            passes = passes_wanted(self.job, source, data.frame.rows, engine.shards[0].positions())
        else:
            source = data.source(self.job, plan)
        for note in plan.data_notes(source) if is_first and plan.data_notes else ():
            warn(note)
        before, reasons, late = ledger.examples, ledger.quarantine.reasons, ledger.late
        retimed = ledger.retimed
        with one_blas_thread(), progress_line(lambda: ledger.examples - before) as show:
            engine.train(source, show, passes=passes)
        for reason, count in ledger.quarantine.reasons.items():
            if new := count - reasons.get(reason, 0):
                warn(f"{new:,} records were skipped: {reason}")
        if new := ledger.retimed - retimed:
            warn(f"{new:,} records are far ahead in time, and were given their neighbors' time")
        if new := ledger.late - late:
            how = "" if rows else "; to sort a file, pass source={'order_by': COLUMN}"
            warn(f"{new:,} examples are older than examples that were trained on before{how}")
        if engine.shards[0].trained.records == records:
            warn(
                "nothing was trained: the model has already read these records, or has reached "
                "max_examples"
            )
