"""Do a dry run (a trial) of a drafted job: read a sample, train on most of it, and score the rest frozen."""

from __future__ import annotations

import shlex
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.engine.engine import Engine
from trilith.ingest.arrow import arrow_array
from trilith.ingest.errors import UnusableDataError
from trilith.ingest.sources.memory import MemorySource
from trilith.job.data_notes.condense import relevant_notes
from trilith.job.data_notes.data_facts import profile_with_notes, read_span
from trilith.job.data_notes.note import Note, NoteKind, merge_notes
from trilith.job.data_notes.notes import check_values
from trilith.job.planner import resolve_plan
from trilith.job.schema.event_source import FilesSource
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.features import FidFeature, Numeric
from trilith.model.features.entries import is_missing
from trilith.model.features.rows import InputRows
from trilith.model.features.slates import equal_run_bounds
from trilith.model.features.vector import Vector
from trilith.tools.init.errors import InitError
from trilith.worker.accounting.usability import UsabilityMonitor
from trilith.worker.metrics.assessment import assess_job_quality
from trilith.worker.metrics.diagnosis import explain_missing_gain, lack_of_examples
from trilith.worker.settings import TrainSection
from trilith.worker.stream.preparation import prepare_batches

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import F64
    from trilith.base.clock import Clock
    from trilith.job.plan import Plan
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec
    from trilith.tools.init.drafter import Draft
    from trilith.tools.init.sample import Sample

# These limits on the examples, and on their IDs and numbers in total, keep a trial to a few seconds.
_MOST_EXAMPLES = 25_000
_MOST_VALUES = 3_000_000
# Fewer examples than this are too few to score a model, or to show that IDs do not recur.
_FEWEST_EXAMPLES = 100
# The trial trains on this share of its records, and holds out the later ones.
_TRAINED_SHARE = 0.8
# Invalid records are reported if they exceed this share.
_REPORTED_SHARE = 0.01
# A feature's invalid records count toward that report only if they exceed this share.
_BLAMED_SHARE = 0.001
# A log loss below this share of a constant's suggests a leak. Honest features of an easy task come close to it.
_SUSPICIOUS_LOSS = 0.1
# The speed of a job is reported from this many IDs and numbers per example.
_WIDE = 500
# The held-out labels have shifted if their mean differs by this many standard errors, and by this share of their spread.
_SHIFT_ERRORS = 4
_SHIFT_SPREAD = 0.2

# A feature identifies rows if more than this share of its IDs are distinct. The margin allows for duplicate records.
_ROW_ID_SHARE = 0.99


class Trial(NamedTuple):
    """The result of a trial in one sentence, and all warnings about the job.

    held_out_losses: The model's loss on each held-out example, or None if the model was not tested.
    """

    summary: str
    notes: list[Note]
    held_out_losses: F64 | None = None


def try_draft(draft: Draft, job: LoadedJob, clock: Clock, *, keep_going: bool) -> Trial:
    """Run a draft's job on its sample. Raises InitError or UnusableDataError if the job rejects its records.

    keep_going: Whether any share of invalid records is tolerated. The features must still accept half of the examples.
    """
    sample = draft.sample
    sorts_records = "order_by" in draft.sections["source"]
    source = job.settings.source
    if isinstance(source, FilesSource) and sorts_records and not sample.is_complete:
        job = job.with_source(source.model_copy(update={"order_by": None}))  # it loads all records
    plan = resolve_plan(job)

    # The features are checked on random records that have a label.
    most_records = _record_limit(plan, sample)
    records = sample.records
    if draft.label is not None and draft.label.target is not None:
        records = records.filter(arrow_array(~np.isnan(draft.label.target)))
    random_rows = np.random.default_rng(0).permutation(len(records))[:most_records]
    examples = records.take(np.sort(random_rows))
    if plan.examples.explode is not None:
        examples = plan.examples.explode.explode(examples).columns

    # A draft lifts its limit for missing labels or times, which does not excuse other invalid records.
    max_unusable = None if keep_going else TrainSection().max_unusable
    usability = UsabilityMonitor(max_unusable)
    usability.record(len(sample.records) + len(sample.rejected), sample.rejected)
    usability.check(has_ended=True)
    notes = [Note(NoteKind.SETTING, warning) for warning in plan.warnings]
    notes += _check_features(plan.examples.features, examples, limit=max_unusable or 1)

    # Records that are not sorted yet would be rejected as too far ahead.
    without_jump_limit = replace(plan, train=replace(plan.train, max_jump_s=None))
    # For large data, profile only this many records at the start of each partition, instead of counting them all.
    first_records = None if sample.is_complete else len(sample.records)
    facts, profile_notes = profile_with_notes(
        without_jump_limit if sorts_records else plan, first_records, advises_drop=True
    )
    if isinstance(facts.rejection, UnusableDataError):
        raise facts.rejection
    value_notes = list(check_values(plan.examples, [examples], advises_drop=True))
    notes += merge_notes(value_notes, profile_notes)
    if sorts_records:
        notes = [note for note in notes if note.kind is not NoteKind.TIME_ORDER]

    trial = _train_and_score(
        without_jump_limit, _in_training_order(plan, records)[:most_records], clock
    )
    notes = relevant_notes(merge_notes(draft.notes, notes), job)

    # A column that may leak the label already explains a nearly perfect model.
    has_leak = any(note.kind is NoteKind.POSSIBLE_LEAK for note in notes)
    for note in relevant_notes(trial.notes, job):
        is_explained = has_leak and note.kind is NoteKind.POSSIBLE_LEAK
        if not is_explained:
            notes.append(note)
    return trial._replace(notes=notes)


def _record_limit(plan: Plan, sample: Sample) -> int:
    """Return how many records a trial may use. A record that lists a slate gives several examples."""
    width = plan.examples.features.layout.values_per_example
    most_examples = min(_MOST_EXAMPLES, _MOST_VALUES // width)
    if plan.examples.explode is None:
        return most_examples
    slate_size = plan.examples.explode.sizes(sample.records).mean()
    return int(most_examples / max(slate_size, 1)) + 1


def _check_features(spec: FeatureSpec, examples: pa.RecordBatch, limit: float) -> Iterator[Note]:
    """Yield warnings about invalid values and IDs that do not recur. Raises InitError if too many are invalid.

    limit: The share of invalid examples that training tolerates.
    """
    reason_by_flag = {}  # a flag is the --drop option that removes a feature
    invalid = set[int]()
    row_id_flags = []
    for feature in spec.input_features:
        if not feature.columns:
            continue
        rows = InputRows(examples, np.zeros(len(examples), np.int64), spec.missing)
        flag = f"--drop {shlex.quote(feature.columns[0])}"
        if isinstance(feature, FidFeature):
            fids = feature.extract(rows, {}).fids
            fids = fids[~is_missing(fids)]
            if len(pa.array(fids).unique()) > max(_ROW_ID_SHARE * len(fids), _FEWEST_EXAMPLES):
                row_id_flags.append(flag)
        elif isinstance(feature, Numeric | Vector):
            feature.extract(rows)  # this adds the invalid rows to `rows.rejections`
        if len(rows.rejections) > _BLAMED_SHARE * rows.size:
            reason_by_flag[flag] = next(iter(rows.rejections.values())).reason
            invalid.update(rows.rejections)

    if len(invalid) > _REPORTED_SHARE * len(examples):
        problem = (
            f"the job would reject {len(invalid) / len(examples):.0%} of the records: "
            f"{'; '.join([*reason_by_flag.values()][:3])}. Give --kind COLUMN=KIND, or {' '.join(reason_by_flag)}"
        )
        # Like training, tolerate fewer than ten invalid records, unless they are the majority.
        is_majority = len(invalid) > len(examples) / 2
        exceeds_limit = len(invalid) > limit * len(examples) and len(invalid) >= 10
        if is_majority or exceeds_limit:
            raise InitError(problem)
        yield Note(NoteKind.SKIPPED_RECORDS, problem)

    if row_id_flags:
        yield (
            Note(
                NoteKind.TRIAL,
                f"some features hardly ever repeat a value in {len(examples):,} sampled examples, so they "
                f"teach nothing; unless their values recur in more data, give {' '.join(row_id_flags)}",
            )
        )


def _in_training_order(plan: Plan, records: pa.RecordBatch) -> pa.RecordBatch:
    """Sort records by their time, if they have one, and drop those with an invalid time.

    If the job may shuffle, ties are shuffled as whole slates.
    """
    features = plan.examples.features
    time = plan.examples.event_time
    keys = np.arange(len(records))
    if plan.shuffles:
        if features.slate_columns:
            keys = np.unique(features.slate_keys(records), return_inverse=True)[1]
        # The records of a slate have the same key, so they get the same random rank and stay together.
        keys = np.random.default_rng(plan.train.seed).permutation(len(records))[keys]

    rows = InputRows(records, np.zeros_like(keys), features.missing)
    times = time.extract(rows) if isinstance(time, EventTimeSpec) else rows.event_ts_us
    order = np.lexsort((keys, times))
    return records.take(order[~np.isin(order, [*rows.rejections])])


def _train_and_score(plan: Plan, records: pa.RecordBatch, clock: Clock) -> Trial:
    """Train on the first records and score the others. A job without labels trains on all of them."""
    if not len(records):
        raise InitError("no sampled record has both a label and a time; give --time none")
    table = pa.Table.from_batches([records])
    has_labels = plan.train.metrics.has_labels
    trained = round(_TRAINED_SHARE * len(table)) if has_labels else len(table)

    # A part of the sample may have more than its share of the invalid records.
    engine = Engine(replace(plan, train=replace(plan.train, max_unusable=None)), clock)
    marks: list[tuple[float, int]] = []  # the time and the number of examples after each batch
    engine.train(
        MemorySource(table[:trained], table.column_names),
        lambda: marks.append((clock.monotonic_s(), engine.ledger.examples)),
        passes=1,
    )
    summary = f"trained on {engine.ledger.examples:,} examples"

    width = plan.examples.features.layout.values_per_example
    if width >= _WIDE and len(marks) > 2:
        seconds, count = np.subtract(marks[-1], marks[0])  # the first batch loads the kernels
        summary += f" with about {width:,} inputs each ({count / seconds:,.0f} per second)"

    if not has_labels:  # a recommender predicts each event before it trains on it
        return Trial(f"{summary}. {assess_job_quality(engine.ledger.metrics).text}", [])
    held_out = replace(plan, source=MemorySource(table[trained:], table.column_names))
    score = _score_frozen(engine, held_out, len(table) - trained)
    return score._replace(summary=f"{summary}; {score.summary}")


def _predict_frozen(engine: Engine, plan: Plan, records: int) -> F64:
    """Return [3, examples]: the labels, predictions and weights of a plan's records."""
    stream = read_span(plan, plan.source.partitions()[0], 0, records)
    parts = [np.empty((3, 0))]
    for prepared in prepare_batches(stream, plan.examples):
        if (batch := prepared.batch).size:
            slates = equal_run_bounds(prepared.records.slate_starts.view(np.uint64))
            scores = engine.predictor.predict_examples(batch, slates).probabilities
            weights = np.ones(batch.size) if batch.weights is None else batch.weights
            parts.append(np.array([batch.labels, scores, weights], np.float64))
    return np.hstack(parts)


def _score_frozen(engine: Engine, plan: Plan, records: int) -> Trial:
    """Compare a model with the mean of its training labels, on the records of a plan."""
    labels, scores, weights = _predict_frozen(engine, plan, records)
    if np.count_nonzero(weights) < _FEWEST_EXAMPLES:
        return Trial("too few remain for a test", [])

    is_binary = not plan.examples.label.loss.of_numbers
    mean_label = engine.ledger.metrics.totals().click_rate or 0
    constant_scores = np.full_like(scores, mean_label)
    model_losses = _weighted_losses(scores, labels, weights, is_binary=is_binary)
    constant_losses = _weighted_losses(constant_scores, labels, weights, is_binary=is_binary)

    loss = model_losses.mean()
    constant = constant_losses.mean()
    standard_error = np.std(model_losses - constant_losses) / np.sqrt(len(labels))
    margin = 2 * standard_error

    name = "log loss" if is_binary else "mean squared error"
    summary = f"{name} {loss:.4g} on {len(labels):,} others, against {constant:.4g} for a constant"
    if is_binary and loss < _SUSPICIOUS_LOSS * constant:
        text = "the trial's model is nearly perfect; --drop columns that requests will lack"
        summary += "; either the task is easy or a feature leaks the label"
        return Trial(summary, [Note(NoteKind.POSSIBLE_LEAK, text)], model_losses)
    if loss <= constant - margin:
        return Trial(summary, [], model_losses)

    is_worse = loss > constant + margin
    cause = _explain_held_out_loss(engine, labels, is_worse=is_worse)
    if cause is None:
        shortage = lack_of_examples(engine.ledger.metrics.totals()) or "the test is too small"
        return Trial(f"{summary}; no clear difference, because {shortage}", [], model_losses)
    rating = "worse than" if is_worse else "not clearly better than"
    text = f"the trial's model is {rating} a constant. Likely cause: {cause}"
    return Trial(summary, [Note(NoteKind.TRIAL, text)], model_losses)


def _weighted_losses(predictions: F64, labels: F64, weights: F64, *, is_binary: bool) -> F64:
    """Return each example's log loss or squared error, scaled so that their mean is the weighted mean."""
    if is_binary:
        predictions = predictions.clip(1e-7, 1 - 1e-7)
        losses = -labels * np.log(predictions) - (1 - labels) * np.log1p(-predictions)
    else:
        losses = (predictions - labels) ** 2
    weighted: F64 = losses * (weights / weights.mean())
    return weighted


def _explain_held_out_loss(engine: Engine, labels: F64, *, is_worse: bool) -> str | None:
    """Return why a model does not beat a constant on held-out labels, or None if the trial is too small to tell."""
    metrics = engine.ledger.metrics
    trained = metrics.totals()
    if lack_of_examples(trained) and not is_worse:
        return None

    mean_label = trained.click_rate or 0
    shift = abs(labels.mean() - mean_label)
    least_shift = labels.std() * max(_SHIFT_SPREAD, _SHIFT_ERRORS / np.sqrt(len(labels)))
    if shift > least_shift:
        return (
            f"the mean label changes from {mean_label:.3g} to {labels.mean():.3g} in the held-out records; "
            "keep training as new records arrive, or give --time none if their order does not matter"
        )

    if cause := explain_missing_gain(metrics, engine.progress().rows_admitted):
        return cause
    if not is_worse:
        return None
    return (
        "it gains only while it trains on the latest labels, as if new items replace old ones; keep "
        "training as new records arrive"
    )
