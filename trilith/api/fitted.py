"""The trained part of a Model: its engine, and the checks and warnings around training it.

*Keys* are the settings of a job file as a dict. `given` are the user's keys, and `keys` add the feature kinds that
were inferred from the first data. With learn_one(), that data is a single record, so the model keeps its first
records. If a later one contradicts the inference, a *revision* infers the features again and, if they differ, trains
a new model on the kept records. The features become final after _FIRST_RECORDS records, or with the first table or
file.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

import pyarrow as pa

from trilith.api.blas_threads import one_blas_thread
from trilith.api.errors import warn
from trilith.api.frames import Frame
from trilith.api.inferred_features import InferenceChecker, unassigned_bandit_columns
from trilith.api.model_keys import job_from_keys, require_keys, with_in_memory_source
from trilith.api.progress_line import progress_line
from trilith.api.table_data import FEW_ROWS, TableData, stream_offset_count
from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError, TrilithError
from trilith.base.formatting import limit_reason_counts
from trilith.base.interrupts import deferred_interrupts
from trilith.engine.engine import Engine
from trilith.ingest.errors import RecordsError
from trilith.ingest.joiner.spec import REQUEST
from trilith.job.data_notes.ids import check_rounded_ids
from trilith.job.opening.runtime import resolve_init_section
from trilith.job.schema.compatibility import require_compatible, setting_warnings
from trilith.job.schema.document import url_or_path
from trilith.model.columns.arrow import to_simplest_type
from trilith.model.columns.packed import packed_column_name
from trilith.model.labeling.labels import FROM_ONE
from trilith.ps.status import full_memory_advice, full_memory_effect
from trilith.worker.metrics.assessment import OVERFITTED
from trilith.worker.metrics.verdict import unreliable_reason
from trilith.worker.stream.replay import FIRST_REPLAY

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from trilith.api.file_data import FileData
    from trilith.api.inline.choices import InlineChooser
    from trilith.api.inline.items import InlineItems
    from trilith.api.inline.recommendations import InlineRecommender
    from trilith.api.inline.served_inputs import ServedInputs
    from trilith.api.inline.single_records import SingleRecords
    from trilith.api.model_keys import Keys
    from trilith.ingest.stream.source import Source
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.columns.arrow import Column

# Features and pairs are inferred again within the first single records. Each revision retrains on them.
_FIRST_RECORDS = 1_000
_MOST_REVISIONS = 10
# The keys that inference may change.
_INFERRED = ("features", "pairs", "bandit")
# learn_one() checks the memory limit once in this many calls.
_MEMORY_CHECK_CALLS = 256
# After this many single records, their IDs are compared with the imported ones.
_MATCHED_RECORDS = 100
# The verdict reports any unchecked extra pass, and partial_fit also warns after this many.
_RISKY_PASSES = 3

_NO_DELAY = "a label delay ends with each call; pass a table that spans much more than the delay"


class _UnfinishedTable(NamedTuple):
    """The table of a training call that raised. Repeating the call resumes it."""

    partition: str
    suffix: str  # of the partition's name
    passes: int  # the number of passes to reach


class Fitted:
    """An engine with the keys that it was built from, including the inferred kinds."""

    def __init__(self, keys: Keys, job: LoadedJob, engine: Engine, given: Keys) -> None:
        self._given = given
        self.guesses = InferenceChecker(given, keys)
        # All records that the model has trained on, or None if its features are final.
        self._first_records: list[Keys] | None = None
        self.keys = keys
        self.job = job
        self.engine = engine

        # Whether a column of choose() varied among the candidates, or else was in the context.
        self.varies: Keys = {}
        # The column of each feature of a bandit that the user has not assigned to the item or the context.
        self._undecided = unassigned_bandit_columns(given, keys["features"])

        label = engine.spec.examples.label
        reader = engine.spec.examples.impressions
        # The name of the label's column. For a feed, it is that of the click.
        self.label = (getattr(label, "click", None) or label).columns[0]
        # For a feed, the inputs with which it has scored the items that it served. They are added to its records.
        self._served: ServedInputs | None = None
        if reader is not None and reader.inputs:
            from trilith.api.inline.served_inputs import ServedInputs

            self._served = ServedInputs(packed_column_name(reader.inputs), len(reader.inputs))

        self._single: SingleRecords | None = None
        engine.ledger.warn = warn
        self.single_calls = 0  # of learn_one()
        self._warned = set[str]()
        self._checked_uses: set[tuple[str, ...]] = set()
        self._unfinished: _UnfinishedTable | None = None

    @classmethod
    def create_untrained(
        cls,
        opened: TableData | FileData,
        given: Keys,
        folder: Path,
        varies: Keys,
        *,
        is_stream_start: bool,
    ) -> Fitted:
        """Return an untrained model. The kinds that the `given` keys lack are inferred from the data.

        is_stream_start: Whether the data is only the first batch or the first records of a stream.
        """
        # `earlier` has the keys of the base model, or of the model to start from. It is empty if there is neither.
        path = (given.get("base") or {}).get("job") or (given.get("init_from") or {}).get("store")
        earlier: Keys = {}
        if path:
            from trilith.api import saved_model

            with suppress(TrilithError):  # planning reports it
                earlier = saved_model.find_model(url_or_path(path, folder), None).keys

        # A column keeps its role in an earlier bandit, whose weights depend on it.
        bandit = earlier.get("bandit") or {}
        if bandit:
            for entry in earlier["features"]:
                is_attribute = entry["name"] in (bandit.get("attributes") or ())
                varies = {**varies, entry.get("column") or entry["name"]: is_attribute}
        keys = opened.keys_with_feature_kinds(varies, earlier, is_stream_start=is_stream_start)

        init_from = None
        if keys.get("init_from"):
            require_keys({"init_from": keys["init_from"]}, "Model")
            init_from = resolve_init_section(job_from_keys(with_in_memory_source(keys), folder))
        keys = {key: value for key, value in keys.items() if key != "init_from"}

        pairs = earlier.get("pairs")
        if pairs and given.get("pairs", "auto") == "auto":
            # If the earlier model's pairs do not suit this one, planning reports the difference.
            with suppress(TrilithError):
                opened.plan(job_from_keys(with_in_memory_source(keys | {"pairs": pairs}), folder))
                keys = keys | {"pairs": pairs}

        job = job_from_keys(with_in_memory_source(keys), folder)
        plan = opened.plan(job)
        if FROM_ONE in plan.examples.encodings.values():
            warn("the label 2 is read as positive, and 1 as negative; to choose, pass positive_if")

        if init_from is None:
            engine = Engine(plan.with_pinned_encoders(), SystemClock())
        else:
            from trilith.engine.storing import warm_start_engine

            engine = warm_start_engine(plan, init_from, SystemClock(), warn)

        fitted = cls(keys, job, engine, given)
        fitted._first_records = []
        fitted.varies = varies
        return fitted

    @property
    def single_record_runner(self) -> SingleRecords:
        if self._single is None:
            from trilith.api.inline.single_records import SingleRecords

            self._single = SingleRecords(self.engine)
        return self._single

    @cached_property
    def heads(self) -> tuple[str, ...]:
        return self.engine.spec.examples.label.loss.heads

    @cached_property
    def recommender(self) -> InlineRecommender:
        from trilith.api.inline.recommendations import InlineRecommender

        return InlineRecommender(self.engine, self.job.settings.serve, self._served)

    @cached_property
    def items(self) -> InlineItems:
        from trilith.api.inline.items import InlineItems

        self._first_records = None  # retraining on them would lose the changes to items
        return InlineItems(self.engine, self.single_record_runner)

    @cached_property
    def chooser(self) -> InlineChooser:
        from trilith.api.inline.choices import InlineChooser

        return InlineChooser(self.engine, self.job.settings.serve)

    def flushed_engine(self) -> Engine:
        """Return the engine, with the pending records of learn_one() added to its offsets and metrics."""
        if self._single is not None:
            self._single.flush()
        return self.engine

    def learn_one(self, record: Keys) -> Fitted:
        """Train on a record. Return this model, or a retrained one if its first records show other features."""
        if not self.single_calls:
            self._check_single_records()
        if self.label not in record:
            self._check_unlabeled_record(record)

        # Compare the record with the inferred features. While they are not final, a revision may replace the model.
        guesses = self.guesses
        first_records = self._first_records
        contradicted = guesses.contradicted_columns(record)
        revised = None
        if first_records is not None:
            revised = self._try_revision(first_records, record, contradicted)
        if contradicted and revised is None:
            guesses.warn_contradicted(contradicted)
        for name in guesses.numbers:
            if isinstance(value := record.get(name), str):
                missing = self.engine.spec.examples.features.missing
                guesses.warn_of_words(name, pa.array([value]), missing)

        fitted = revised or self
        fitted.single_calls += 1
        if fitted.single_calls.bit_count() == 1:  # at powers of two, because these checks are slow
            fitted.check_metrics()
            fitted.check_record_ids(record)
        if not fitted.single_calls % _MEMORY_CHECK_CALLS:
            fitted.check_memory()

        if self._served:
            served = self._served_inputs_column(Frame([record]))
            record |= {name: column[0].as_py() for name, column in served.items()}
        fitted.single_record_runner.train_one(record)

        if fitted.engine.shards[0].gaps.has_ttl:
            fitted.check_gaps()
        if first_records is not None:
            fitted.keep_first_record(first_records, record)
        return fitted

    def _check_unlabeled_record(self, record: Keys) -> None:
        """Check that the label's name is not merely misspelled, if the model is a feed, which accepts such a record."""
        events = self.engine.spec.task.outside_events
        if events is None:
            return

        examples = self.engine.spec.examples
        unread = record.keys() - {*examples.columns, *examples.optional_columns, REQUEST}
        TableData([record], self._given, self.job.document.folder).check_label(events, unread)

    def _try_revision(
        self, first_records: list[Keys], record: Keys, contradicted: set[str]
    ) -> Fitted | None:
        """Return the revised model, which may be this one. Return None if no revision is due, or if it fails."""
        if self.guesses.revisions >= _MOST_REVISIONS:
            return None

        shows_encoding = self._shows_label_encoding(record)
        # The features were inferred from the very first record, so that record cannot show other ones.
        contradicts_features = bool(first_records and contradicted)
        # The last record to be kept triggers a final revision, which sees all of them.
        is_last = len(first_records) + 1 == _FIRST_RECORDS
        if not (shows_encoding or contradicts_features or is_last):
            return None

        self.guesses.revisions += 1
        try:
            revised = self._revise_features(first_records, record, must_rebuild=shows_encoding)
        except TrilithError:
            return None

        # The revision has seen these fractions, so they must not trigger another one.
        revised.guesses.ids -= contradicted & self.guesses.ids
        return revised

    def keep_first_record(self, first_records: list[Keys], record: Keys) -> None:
        """Add a trained record to the first records, and make the features final if there are enough."""
        first_records.append(deepcopy(record))
        if len(first_records) == _MATCHED_RECORDS and self.engine.match_import:
            self.check_import(TableData(first_records, self._given, self.job.document.folder))

        is_last = len(first_records) == _FIRST_RECORDS
        self._first_records = None if is_last else first_records

    def _check_single_records(self) -> None:
        """Raise SpecError if the model cannot train on single records, and warn of ignored settings."""
        require_compatible(self.job.document, "Model.learn_one", SpecError)
        self._check_settings("Model.learn_one", "DataFrame")
        for warning in self.engine.spec.warnings:
            self._warn_once(warning)

    def _shows_label_encoding(self, record: Keys) -> bool:
        """Return whether a record's binary label is -1 or a string, while the model still assumes 0 and 1."""
        examples = self.engine.spec.examples
        label = examples.label
        if examples.encodings or label.loss.of_numbers or getattr(label, "positive_if", None):
            return False
        value = record.get(self.label)
        return isinstance(value, str) or str(value) in ("-1", "-1.0")

    def check_record_ids(self, record: Keys) -> None:
        """Warn if a record has IDs that were rounded to floats."""
        floats = {name: [value] for name, value in record.items() if isinstance(value, float)}
        for note in check_rounded_ids(self.engine.spec.examples.features, pa.table(floats)):
            warn(note)

    def _revise_features(self, trained: list[Keys], record: Keys, *, must_rebuild: bool) -> Fitted:
        """Return a model that has trained on `trained`, with features that also suit the next record.

        It is this model if inference gives the same keys as before, unless `must_rebuild` is set.
        """
        fitted = self
        folder = self.job.document.folder
        data = TableData([*trained, record], self._given, folder)
        keys = data.keys_with_feature_kinds(self.varies, is_stream_start=True)
        if must_rebuild or any(keys.get(name) != self.keys.get(name) for name in _INFERRED):
            fitted = Fitted.create_untrained(
                data, self._given, folder, self.varies, is_stream_start=True
            )
            fitted.guesses.revisions = self.guesses.revisions
            fitted.engine.stored = self.engine.stored
            for kept_record in trained:
                fitted.single_record_runner.train_one(kept_record)
        fitted.guesses.names |= {*data.frame.names}
        return fitted

    def record_column_roles(self, context: Keys, candidates: list[Keys]) -> None:
        """Record where choose() gets each column, and warn if the model has trained on it in another role."""
        for name, column in self._undecided.items():
            if column in self.varies:
                continue
            varies = column not in context
            if varies and len({repr(candidate.get(column)) for candidate in candidates}) < 2:
                continue  # equal values do not show the column's role

            self.varies[column] = varies
            is_attribute = name in self.keys["bandit"].get("attributes", ())
            # Only an untrained model has an empty list. None means that the features are final.
            has_trained = self._first_records != []
            if has_trained and varies != is_attribute:
                role = "describing the item" if is_attribute else "context"
                warn(f"{name} was inferred as {role}; list the bandit's `attributes` instead")

    def _served_inputs_column(self, frame: Frame) -> dict[str, Column]:
        """Return the column with the inputs that a feed has served for some records, if they have request IDs."""
        # The first column that a feed's label reads is the item.
        names = REQUEST, self.engine.spec.examples.label.columns[0]
        if not self._served or not {*names} <= {*frame.names} or self._served.column in frame.names:
            return {}
        table = frame.table(names)
        requests, items = (to_simplest_type(table[name].combine_chunks()) for name in names)
        return {self._served.column: self._served.lookup(requests, items)}

    def _check_settings(self, *uses: str) -> None:
        """Warn once of each setting that is ignored in these uses, such as "DataFrame".

        The use "Model" reports keys for a deployment. It applies only to a new model, whose features are not yet
        final, so that a loaded job gets no warnings about them.
        """
        uses = uses if self._first_records is None else (*uses, "Model")
        if uses not in self._checked_uses:
            for warning in setting_warnings(replace(self.job.document, root=self.keys), *uses):
                self._warn_once(warning)
            self._checked_uses.add(uses)

    def _warn_once(self, warning: str, *, topic: str | None = None) -> None:
        """Warn, unless this model has already given the same warning, or one with the same `topic`."""
        key = topic or warning
        if key not in self._warned:
            self._warned.add(key)
            warn(warning)

    def check_metrics(self, *, ignores_delay: bool = False) -> None:
        """Warn once of each cause of unreliable metrics."""
        cause = (
            _NO_DELAY if ignores_delay else unreliable_reason(self.flushed_engine().ledger.metrics)
        )
        if cause:
            self._warn_once(f"the metrics are unreliable: {cause}")

    def check_import(self, data: TableData | FileData) -> None:
        """Warn once if few IDs of the data were imported."""
        with suppress(TrilithError):  # training reports bad data, and the files may be gone
            if self.engine.match_import and self.engine.match_import(data.plan(self.job)):
                self.engine.match_import = None

    def check_memory(self) -> None:
        """Warn once if the model has reached its memory limit."""
        if any(shard.budget.used_fraction >= 1 for shard in self.engine.shards):
            evicts = self.engine.shards[0].budget.evicts
            effect = full_memory_effect(evicts=evicts)
            advice = full_memory_advice(evicts=evicts)
            self._warn_once(f"the model has reached its memory limit, so {effect}; {advice}")

    def check_gaps(self) -> None:
        """Warn once of a gap in the data that has expired most embeddings of a feature."""
        if warning := self.engine.expiry_gap:
            self._warn_once(warning)

    def train(self, data: TableData | FileData, *, is_first: bool) -> None:
        """Train on the data, and warn about its problems. An exception gets a note on how far the call got."""
        engine = self.flushed_engine()
        shard = engine.shards[0]
        examples_before = engine.ledger.examples
        records_before = shard.trained.records
        try:
            with deferred_interrupts() as interrupt:
                self._train(data, interrupt, is_first=is_first)
        except BaseException as error:
            if not is_first and shard.trained.records == records_before:
                error.add_note("The model is unchanged.")
            elif not is_first:
                trained_count = engine.ledger.examples - examples_before
                error.add_note(
                    f"The model has already trained on {trained_count:,} examples of "
                    "this call. Repeat the call with the same rows in the same order to train on the rest."
                )
            raise
        self._unfinished = None

    def _table_as_source(self, data: TableData, suffix: str) -> tuple[Source, int]:
        """Return a table as a source, with the total number of passes that the model will have made over it.

        The table counts as unfinished until train() succeeds.
        """
        engine = self.engine
        unfinished = self._unfinished
        source = None
        resumed_passes = 0
        # A partition is named after its table's contents, so an equal name means that the failed call is being
        # repeated. That call keeps its suffix and its target number of passes.
        if unfinished is not None:
            repeated = data.source(self.job, engine.spec, unfinished.suffix)
            if repeated.partitions()[0] == unfinished.partition:
                source = repeated
                suffix = unfinished.suffix
                resumed_passes = unfinished.passes
        if source is None:
            source = data.source(self.job, engine.spec, suffix)

        [name] = source.partitions()
        length = stream_offset_count(self.job, data.frame.rows)
        passes = engine.tables.restore_offsets(name, length, engine.spec.train.passes)
        self._unfinished = _UnfinishedTable(name, suffix, resumed_passes or passes)
        return source, self._unfinished.passes

    def _train(
        self, data: TableData | FileData, interrupt: Callable[[], None], *, is_first: bool
    ) -> None:
        engine = self.engine
        spec = engine.spec
        ledger = engine.ledger
        # `rows` is None for files.
        rows = data.frame.rows if isinstance(data, TableData) else None
        if rows == 0:
            if is_first:
                raise RecordsError("the data has no rows")
            return

        uses = ["DataFrame"] if rows else []
        if rows and rows < FIRST_REPLAY:
            uses.append("short DataFrame")
        self._check_settings(*uses)
        self._first_records = None

        records_before = engine.shards[0].trained.records
        if isinstance(data, TableData):
            self._prepare_table(data)
            unfinished = self._unfinished
            # A small table may equal an earlier one by chance, so a suffix makes it count as new.
            is_few = not is_first and data.frame.rows < FEW_ROWS
            source, passes = self._table_as_source(data, f"-{records_before}" if is_few else "")
            # _table_as_source() has set `_unfinished` again, to an equal value if it resumes the failed call.
            is_resumed = self._unfinished == unfinished
        else:
            source = data.source(self.job, spec)
            passes = spec.train.passes
            is_resumed = False

        self.check_import(data)
        notes = data.notes(self.job, spec, source) if is_first else ()
        for note in (*spec.warnings, *notes):
            self._warn_once(note)

        examples_before = ledger.examples
        skipped_before = ledger.quarantine.reasons
        retimed_before = ledger.counters.retimed
        late_before = ledger.counters.late
        began_us = engine.event_ts_us
        unchecked_before = ledger.metrics.unchecked
        with one_blas_thread(), progress_line(lambda: ledger.examples - examples_before) as show:

            def between_batches() -> None:
                interrupt()
                show()

            engine.train(source, between_batches, passes=passes, checks_first=not is_first)

        _warn_of_skipped(Counter(ledger.quarantine.reasons) - Counter(skipped_before))
        is_short = self._is_shorter_than_delay(engine.event_ts_us - began_us)
        self.check_metrics(ignores_delay=is_short and not is_resumed)
        if ledger.metrics.unchecked > unchecked_before and not is_first:
            self._check_repeated_passes()
        self.check_memory()
        self.check_gaps()
        # These records were trained on, and a later call would only repeat the advice with another count.
        if retimed := ledger.counters.retimed - retimed_before:
            self._warn_once(_describe_retimed(retimed), topic="retimed")
        if late := ledger.counters.late - late_before:
            is_file = rows is None  # only a file gets advice on sorting
            topic = "late file" if is_file else "late table"
            self._warn_once(_describe_late(late, is_file=is_file), topic=topic)
        if engine.shards[0].trained.records == records_before and not is_resumed:
            warn(
                "nothing was trained: the model has already read these records, or has reached "
                "max_examples"
            )

    def _prepare_table(self, data: TableData) -> None:
        """Warn if a table contradicts the inferred features, and add the inputs that a feed has served."""
        fractions = data.fractional_parts(self.guesses.ids)
        self.guesses.warn_contradicted(self.guesses.contradicted_columns(fractions))

        missing = self.engine.spec.examples.features.missing
        numbers = data.frame.table(self.guesses.numbers)
        for name, values in zip(numbers.column_names, numbers.columns, strict=True):
            if name in self.guesses.numbers and not pa.types.is_primitive(values.type):
                self.guesses.warn_of_words(name, values.combine_chunks(), missing)

        for name, column in self._served_inputs_column(data.frame).items():
            data.frame.add(name, column)

    def _is_shorter_than_delay(self, span_us: int) -> bool:
        """Return whether a call that advanced the event time by `span_us` is shorter than the job's label delay."""
        delay = self.engine.spec.train.delay
        if delay is None or delay.delay_us is None:
            return False
        return 0 < span_us < delay.delay_us

    def _check_repeated_passes(self) -> None:
        """Warn once if the model has made many passes that early stopping could not check."""
        if not self.engine.spec.train.early_stopping:
            return
        metrics = self.engine.ledger.metrics
        if metrics.unchecked >= _RISKY_PASSES * metrics.totals().examples:
            self._warn_once(f"the model may be overfitted: {OVERFITTED}")


def _warn_of_skipped(skipped: Counter[str]) -> None:
    for reason, count in limit_reason_counts(skipped):
        subject = "1 record was" if count == 1 else f"{count:,} records were"
        warn(f"{subject} skipped: {reason}")


def _describe_retimed(count: int) -> str:
    if count == 1:
        problem = "1 record is far ahead in time, and was given its neighbors' time"
    else:
        problem = f"{count:,} records are far ahead in time, and were given their neighbors' time"
    return f"{problem}; if the times are right, pass train={{'max_jump': None}}"


def _describe_late(count: int, *, is_file: bool) -> str:
    how = "; to sort a file, pass source={'order_by': COLUMN}" if is_file else ""
    subject = "1 example is" if count == 1 else f"{count:,} examples are"
    return f"{subject} older than examples that were trained on before{how}"
