"""Validation of appended records, which finds those that the job could never train on (docs/design/joiner.md#validation).

Each check yields groups of unusable records. A group's mask may select nothing, and is then dropped.

The stream of actions accepts feedback, which needs a request ID, and two kinds of record that have none and bypass
the join. A catalog update sets an item's attributes. An outside event is a user's event in a feed that belongs to no
request. In that stream, the UpdateRule matches both kinds.
"""

from __future__ import annotations

import difflib
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.base.rpc.json_bodies import normalize_field_name
from trilith.ingest.errors import RecordsError
from trilith.ingest.joiner.records import AFTER_ALL, event_times
from trilith.ingest.joiner.spec import ACTION, ITEM, ITEMS, REPORT, REQUEST, TIME, UNUSED, VALUE
from trilith.model.columns.arrow import empty_text_mask, is_list, null_mask, to_simplest_type
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.time_units import is_wrong_unit, wrong_unit_message
from trilith.model.columns.values import as_strings, format_scalar
from trilith.model.errors import FeatureError
from trilith.model.features.rows import InputRows

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from pathlib import Path

    from trilith.base.arrays import Bool
    from trilith.ingest.events_service.stream_rules import JoinRules, SourceRules, StreamRules
    from trilith.model.assembly.catalog_updates import UpdateRule
    from trilith.model.assembly.event_time import EventTimeSpec
    from trilith.model.labeling.event_weights import EventWeights

# The difflib ratio from which a name counts as a misspelling: "clikcs" for "clicks", but not "orders" for "offers".
_SIMILAR = 0.8
_FIELDS_SHOWN = 10
_IF_INTENDED = "if another program reads this stream, add it to events.other_streams"


class UnusableRecords(NamedTuple):
    """A group of appended records that are unusable for the same reason.

    rows: A boolean mask that selects the records. `reason` describes the first of them.
    is_quarantined: Whether training would skip and count these records if they were stored.
    """

    rows: Bool
    reason: str
    is_quarantined: bool = False

    def __str__(self) -> str:
        if len(self.rows) == 1:
            return self.reason
        count = f"{np.count_nonzero(self.rows):,} of {len(self.rows):,} records"
        return f"{count}, first at index {self.rows.argmax()}: {self.reason}"


def unread_stream_warning(
    stream: str, records: pa.RecordBatch, rules: StreamRules, folder: Path
) -> str:
    """Return a warning if the job does not read `stream`, or else an empty string.

    Raises RecordsError if the records appear to be sent to the wrong stream, such as a misspelled one.
    """
    if stream in rules.consumed_streams or stream in rules.other_streams:
        return ""
    if rules.unjoined is not None and stream == rules.unjoined.stream:
        if (folder / rules.unjoined.joiner_state).exists():
            return ""
        raise RecordsError(f"{rules.unjoined.reason}; {_IF_INTENDED}")
    if stream in rules.misplaced:
        raise RecordsError(f"{rules.misplaced[stream]}; {_IF_INTENDED}")

    # An existing stream may have readers that the job file does not list.
    intended = (
        None if (folder / stream).exists() else _guess_intended_stream(stream, records, rules)
    )
    problem = f"the job does not train on stream {stream!r}"
    if intended is not None:
        raise RecordsError(f"{problem}; send these records to {intended!r}, or, {_IF_INTENDED}")

    has_actions = rules.join is None and {REQUEST, ACTION} <= {*records.schema.names}
    fix = "; feedback needs serve.impressions and join" if has_actions else ""
    return f"the records are stored, but {problem}{fix}; {_IF_INTENDED}"


def are_only_actions(stream: str, records: pa.RecordBatch, rules: StreamRules | None) -> bool:
    """Return whether records are only actions on responses, and so neither impressions nor catalog updates."""
    if rules is None:
        return False
    actions_stream = "actions" if rules.join is None else rules.join.actions
    if stream != actions_stream:
        return False
    if not set(records.schema.names) <= {REQUEST, ITEM, ITEMS, ACTION, VALUE, TIME}:
        return False
    return not _catalog_update_mask(records, rules.updates, missing_mask(records, REQUEST)).any()


def _guess_intended_stream(stream: str, records: pa.RecordBatch, rules: StreamRules) -> str | None:
    """Guess which of the job's streams the sender meant, from a similar name or from the records' fields."""
    known = {normalize_field_name(name): name for name in rules.consumed_streams}
    similar = difflib.get_close_matches(normalize_field_name(stream), known, 1, _SIMILAR)
    if similar:
        return known[similar[0]]

    names = {*records.schema.names}
    source = rules.source
    if rules.join is not None:
        return rules.join.actions if {REQUEST, ACTION} <= names else None
    # Records with both a required column, such as a label, and a feature look like examples.
    if source is not None and names & {*source.required} and names & source.features:
        return source.stream
    return None


def find_unusable_records(
    stream: str, records: pa.RecordBatch, rules: StreamRules | None, now_us: int
) -> list[UnusableRecords]:
    """Find the records that the job cannot train on, grouped by reason. `rules` is None without a job."""
    source = None if rules is None else rules.source
    join = None if rules is None else rules.join
    rule = None if rules is None else rules.updates

    if join is not None and stream == join.actions:
        problems = _screen_actions(records, join, now_us, rule)
    elif join is not None and stream == join.impressions:
        every_row = np.ones(records.num_rows, np.bool_)
        problems = _screen_join_fields(records, join, now_us, every_row, needs_request=every_row)
    elif source is not None and stream == source.stream:
        problems = _screen_source_records(records, source, rule)
    else:
        problems = _screen_time_units(records)
    return [problem for problem in problems if problem.rows.any()]


def _screen_time_units(records: pa.RecordBatch) -> Iterator[UnusableRecords]:
    """Find the numbers in event_ts_us that cannot be microseconds. A column of timestamps has its own unit."""
    if TIME not in records.schema.names or pt.is_temporal(to_simplest_type(records[TIME]).type):
        return
    times_us, is_number = event_times(records, AFTER_ALL)
    wrong = is_number & is_wrong_unit(times_us)
    if wrong.any():
        yield UnusableRecords(wrong, wrong_unit_message(int(times_us[wrong.argmax()])))


def _catalog_update_mask(records: pa.RecordBatch, rule: UpdateRule | None, unlabeled: Bool) -> Bool:
    """Return a mask of the records that `rule` matches as catalog updates.

    unlabeled: A mask of the records that lack a label or a request ID. It only skips the test if it selects none.
    """
    if rule is None or not unlabeled.any():
        return np.zeros(records.num_rows, np.bool_)
    return rule.matches(records)


def _screen_source_records(
    records: pa.RecordBatch, rules: SourceRules, updates: UpdateRule | None
) -> Iterator[UnusableRecords]:
    """Check records for the job's source: their spelling, event types, required values, features and times."""
    names = records.schema.names
    yield from _screen_typos(records, rules.columns)
    yield from screen_event_types(records, rules.events, np.ones(records.num_rows, np.bool_))

    if rules.required:
        missing = np.logical_and.reduce([missing_mask(records, name) for name in rules.required])
        missing &= ~_catalog_update_mask(records, updates, missing)
        reason = f"there is no value in {' or '.join(map(repr, rules.required))}, which the job needs to train on a record"
        if not any(name in names for name in rules.required):
            reason += (
                f"; found the fields {_format_field_names(records)}. "
                "Send the records themselves, not an object that wraps them"
            )
        yield UnusableRecords(missing, reason, is_quarantined=True)

    has_features = any(_column_for_field(records, name) for name in rules.features)
    unread_fields = set(names) - rules.columns - {TIME}
    if rules.features and not has_features and unread_fields:
        wanted = ", ".join(sorted(rules.features)[:_FIELDS_SHOWN])
        reason = f"no field is a feature of the job; found {_format_field_names(records)}, but the features read {wanted}"
        yield UnusableRecords(np.ones(records.num_rows, np.bool_), reason)

    if rules.event_time is not None:
        yield from _screen_event_times(records, rules.event_time)


def screen_event_types(
    records: pa.RecordBatch, label: EventWeights | None, among: Bool
) -> Iterator[UnusableRecords]:
    """Find a recommender's events whose type is missing or has no weight, within the mask `among`."""
    if label is None or label.event is None or not among.any():
        return
    for name in label.columns:
        holder = _column_for_field(records, name)
        if holder is None:
            records = records.append_column(name, pa.nulls(records.num_rows))
        elif holder != name:
            return  # only a source can read a member such as "user.id"

    # Read the events as training does. The result is not needed, only the rejections that it adds to `rows`.
    rows = InputRows(records, np.empty(0, np.int64))
    label.extract(rows)
    rejected = [
        row for row, rejection in rows.rejections.items() if rejection.column == label.event
    ]
    unknown = among & np.isin(np.arange(records.num_rows), rejected)

    types = [name for name, _ in label.weights]
    reason = f"{label.event} is missing or unknown; send one of: {', '.join(types)}, or add the type to model.weights"
    example = _format_first_value(
        records, label.event, unknown & ~missing_mask(records, label.event)
    )
    if example:
        reason = f"found {example!r}{suggest_name(example, types)}: {reason}"
    yield UnusableRecords(unknown, reason, is_quarantined=True)


def _screen_event_times(records: pa.RecordBatch, spec: EventTimeSpec) -> Iterator[UnusableRecords]:
    """Check the column of the job's event time. A nested one, such as "meta.time", only needs its parent column."""
    everything = np.ones(records.num_rows, np.bool_)
    if spec.column not in records.schema.names:
        if _column_for_field(records, spec.column) is None:
            yield UnusableRecords(
                everything, f"the event time {spec.column!r} is missing", is_quarantined=True
            )
        return

    rows = InputRows(records, np.empty(0, np.int64))
    try:
        times_us = spec.extract(rows)
    except FeatureError as error:
        yield UnusableRecords(everything, str(error), is_quarantined=True)
        return

    if (spec.column, spec.format) == (TIME, "us"):
        yield from _screen_time_units(records)
    elif spec.format in ("ms", "us", "ns"):
        wrong = everything & is_wrong_unit(times_us)
        value = _format_first_value(records, spec.column, wrong)
        reason = f"{spec.column} is {value}, which is in 1970 with event_time.unit {spec.format}; send it in that unit"
        yield UnusableRecords(wrong, reason)

    if rows.rejections:
        unreadable = np.zeros(records.num_rows, np.bool_)
        unreadable[list(rows.rejections)] = True
        reason = rows.rejections[min(rows.rejections)].reason
        yield UnusableRecords(
            unreadable,
            f"{reason}: {_format_first_value(records, spec.column, unreadable)}",
            is_quarantined=True,
        )


def _screen_join_fields(
    records: pa.RecordBatch, rules: JoinRules, now_us: int, joined: Bool, needs_request: Bool
) -> Iterator[UnusableRecords]:
    """Check the event times of the records in the mask `joined`, and the request IDs of those in `needs_request`."""
    yield from _screen_time_units(records)
    for typo in _screen_typos(records, (REQUEST, ITEM, TIME)):
        yield typo._replace(rows=typo.rows & joined)

    reason = f"{REQUEST} is missing, and the joiner needs it; found the fields {_format_field_names(records)}"
    yield UnusableRecords(needs_request & missing_mask(records, REQUEST), reason)

    def bad_times(rows: Bool, problem: str) -> UnusableRecords:
        rows = rows & joined
        return UnusableRecords(rows, f"{TIME} {_format_first_value(records, TIME, rows)} {problem}")

    times_us, is_number = event_times(records, AFTER_ALL)
    yield bad_times(~is_number, "is not a number; send microseconds since the Unix epoch")
    yield bad_times(is_number & (times_us == 0), "is not a time; omit it, or send null")
    yield bad_times(
        is_number & (times_us > now_us + rules.max_ahead_us),
        "is more than join.max_ahead in the future; correct the sender's clock, or omit the time",
    )


def _screen_actions(
    records: pa.RecordBatch, rules: JoinRules, now_us: int, updates: UpdateRule | None
) -> Iterator[UnusableRecords]:
    """Check the records for the stream of actions: feedback, catalog updates and outside events."""
    # The actions in events.other_actions are stored without being joined.
    joined = ~action_mask(records, rules.other_actions)
    lacks_action = missing_mask(records, ACTION)
    lacks_request = missing_mask(records, REQUEST)
    # A feed's outside event may have its type in the column of the action.
    is_update = _catalog_update_mask(records, updates, lacks_request)
    if rules.events is not None:
        unrecognized = joined & ~is_update & lacks_request
        yield from _screen_outside_events(records, rules.events, unrecognized)

    # A catalog update needs no request ID, but a valid time.
    yield from _screen_join_fields(
        records, rules, now_us, joined, needs_request=joined & ~is_update
    )
    yield from screen_event_types(records, rules.events, joined & is_update)

    # The remaining checks apply only to feedback.
    is_feedback = joined & ~is_update
    yield from _screen_typos(records, (ACTION, VALUE))
    is_known = action_mask(records, {*rules.label_actions, UNUSED, REPORT})
    names = ", ".join(sorted(rules.label_actions))
    yield UnusableRecords(lacks_action & ~is_update, f"{ACTION} is missing; send one of: {names}")

    has_unknown_action = is_feedback & ~lacks_action & ~is_known
    action = _format_first_value(records, ACTION, has_unknown_action)
    hint = suggest_name(action, rules.label_actions) if len(rules.label_actions) > 1 else ""
    reason = (
        f"no label in join.labels counts the action {action!r}; send one of: "
        f"{names}{hint}, or add it to events.other_actions to store it without training on it"
    )
    yield UnusableRecords(has_unknown_action, reason)

    if VALUE in records.schema.names:
        values = parse_numbers(records[VALUE])
        rows = is_feedback & ~values.missing_mask & ~np.isfinite(values.values)
        yield UnusableRecords(
            rows, f"{VALUE} {_format_first_value(records, VALUE, rows)} is not a finite number"
        )

    # The action REPORT lists the items that were shown, unless a label counts an action of that name.
    reports = is_feedback & action_mask(records, {REPORT} - rules.label_actions)
    if reports.any():
        has_lists = ITEMS in records.schema.names and is_list(records[ITEMS].type)
        reason = f"the action {REPORT} needs {ITEMS}, a list of the shown items in display order"
        yield UnusableRecords(reports & (missing_mask(records, ITEMS) | (not has_lists)), reason)
    if rules.item is not None:
        yield from _screen_missing_items(records, rules, is_feedback & ~reports)


def _screen_outside_events(
    records: pa.RecordBatch, events: EventWeights, among: Bool
) -> Iterator[UnusableRecords]:
    """Explain why a feed's records without a request ID, in the mask `among`, are no events or catalog updates."""
    if not among.any():
        return
    has_user = ~(missing_mask(records, events.user) & missing_mask(records, events.guest or ""))
    has_action = ~missing_mask(records, ACTION)
    lacks_item = missing_mask(records, events.column)
    otherwise = f"Feedback on a recommendation needs its {REQUEST} instead"

    # A record with an action but no user looks like feedback, and the check of request IDs reports it.
    reason = f"an event or catalog update needs {events.column!r}; found the fields {_format_field_names(records)}"
    yield UnusableRecords(among & lacks_item & (has_user | ~has_action), f"{reason}. {otherwise}")

    remedy = (
        f"leave it out, or set model.event: {ACTION} and model.weights"
        if events.event is None
        else f"name it {events.event!r}"
    )
    reason = f"the job does not read an event's type from {ACTION!r}; {remedy}. {otherwise}"
    yield UnusableRecords(among & ~lacks_item & has_user & has_action, reason)


def suggest_name(name: str, known: Collection[str]) -> str:
    """Return " (did you mean 'NAME'?)" for the nearest known name, or an empty string if none is close."""
    by_letters = {normalize_field_name(other): other for other in sorted(known)}
    nearest = difflib.get_close_matches(normalize_field_name(name), by_letters, 1)
    return f" (did you mean {by_letters[nearest[0]]!r}?)" if nearest else ""


def _screen_missing_items(
    records: pa.RecordBatch, rules: JoinRules, joined: Bool
) -> Iterator[UnusableRecords]:
    """Check that the feedback in the mask `joined` has an item, which must be a number if items are positions."""
    missing = missing_mask(records, ITEM)
    if missing.any():
        reason = f"{ITEM} is missing; only the action {UNUSED} may omit it"
        yield UnusableRecords(joined & missing & ~action_mask(records, {UNUSED}), reason)
    if rules.item == "position" and ITEM in records.schema.names:
        rows = joined & ~missing & ~np.isfinite(parse_numbers(records[ITEM]).values)
        reason = (
            f"{ITEM} {_format_first_value(records, ITEM, rows)} is not a position in the request; send the position, from 0, "
            "or set serve.impressions.item to the feature with the item IDs"
        )
        yield UnusableRecords(rows, reason)


def _screen_typos(records: pa.RecordBatch, wanted: Collection[str]) -> Iterator[UnusableRecords]:
    """Find records that have a needed field only in another spelling, such as userId for user_id."""
    by_letters = {normalize_field_name(name): name for name in wanted}
    for name in records.schema.names:
        right = by_letters.get(normalize_field_name(name))
        if right is not None and name not in wanted:
            rows = ~missing_mask(records, name)
            if right != TIME:  # every record has at least its arrival time by now
                rows &= missing_mask(records, right)
            yield UnusableRecords(
                rows, f"the job does not read the field {name!r}; name it {right!r}"
            )


def _column_for_field(records: pa.RecordBatch, name: str) -> str | None:
    """Return the column that holds a field: its own, or for "user.id" the column "user"."""
    while name:
        if name in records.schema.names:
            return name
        name = name.rpartition(".")[0]
    return None


def missing_mask(records: pa.RecordBatch, name: str) -> Bool:
    """Return a mask of the records in which a field is absent, null or "". For "user.id", this may test "user"."""
    holder = _column_for_field(records, name)
    if holder is None:
        return np.ones(records.num_rows, np.bool_)
    column = to_simplest_type(records[holder])
    is_text = pt.is_string(column.type) or pt.is_large_string(column.type)
    if is_text:
        return null_mask(column) | empty_text_mask(as_strings(column)[0])
    return null_mask(column)


def action_mask(records: pa.RecordBatch, actions: Collection[str]) -> Bool:
    """Return a mask of the records whose action is one of `actions`."""
    if not actions or ACTION not in records.schema.names or pt.is_nested(records[ACTION].type):
        return np.zeros(records.num_rows, np.bool_)
    names: Any = as_strings(records[ACTION])[0]
    is_listed: Any = pc.is_in(names, pa.array([*actions], names.type))
    rows: Bool = is_listed.to_numpy(zero_copy_only=False)
    return rows


def _format_first_value(records: pa.RecordBatch, name: str, rows: Bool) -> str:
    """Format field `name` of the first record selected by the mask `rows`, for an error message."""
    return format_scalar(records[name][int(rows.argmax())]) if rows.any() else ""


def _format_field_names(records: pa.RecordBatch) -> str:
    return ", ".join([name for name in records.schema.names if name != TIME][:_FIELDS_SHOWN])
