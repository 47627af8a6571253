"""Warnings about the fields of accepted records that have no effect (docs/design/joiner.md#validation)."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.events_service.screening import (
    action_mask,
    missing_mask,
    screen_event_types,
    suggest_name,
)
from trilith.ingest.joiner.spec import TIME
from trilith.model.columns.arrow import null_mask

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pyarrow as pa

    from trilith.base.arrays import Bool
    from trilith.ingest.events_service.stream_rules import FieldRules, StreamRules

# A warning names at most this many fields, and shortens longer names.
_NAMED_FIELDS = 5
_NAME_CHARS = 40


def ignored_field_warning(
    stream: str, records: pa.RecordBatch, rules: StreamRules | None, json_lines: bytes = b""
) -> str:
    """Return a warning about the fields that the job will ignore, or else an empty string.

    json_lines: The records as they were sent, if in JSON. A column cannot tell a null from an omitted field.
    """
    if rules is None or rules.fields is None or stream != rules.fields.stream:
        return ""
    fields = rules.fields
    unchecked_actions = () if rules.join is None else rules.join.other_actions
    checked = ~action_mask(records, unchecked_actions)

    warnings = [*_unknown_fields(records, fields, checked)]
    warnings += _empty_attributes(records, fields, json_lines)
    warnings += _events_without_user(records, fields, checked)
    # A recommender gets a warning about unknown event types. A feed, which has a click label, rejects such records.
    if fields.events is not None and fields.events.click is None:
        unknown = screen_event_types(records, fields.events, checked)
        warnings += (problem.reason for problem in unknown if problem.rows.any())
    return ". Also, ".join(warnings)


def _unknown_fields(records: pa.RecordBatch, rules: FieldRules, checked: Bool) -> Iterator[str]:
    """Yield a warning if records in the mask `checked` have values in fields that the job does not read."""
    unknown = [
        name[:_NAME_CHARS]
        for name in records.schema.names
        if name not in rules.known
        and not name.startswith("@")
        and (checked & ~null_mask(records[name])).any()
    ]
    if not unknown:
        return

    names = ", ".join(
        f"{name!r}{suggest_name(name, rules.known - {TIME})}" for name in unknown[:_NAMED_FIELDS]
    )
    if len(unknown) > _NAMED_FIELDS:
        names += f" and {len(unknown) - _NAMED_FIELDS} more"

    text = f"the job ignores {names}; rename such a field, or add it to features or events.other_fields"
    events = rules.events
    if events and events.event is None and not missing_mask(records, events.user).all():
        text += ". Every event counts as positive, unless you set model.event and model.weights"
    yield text


def _events_without_user(
    records: pa.RecordBatch, rules: FieldRules, checked: Bool
) -> Iterator[str]:
    """Yield a warning if a record in the mask `checked` has an event type, but counts as a catalog update."""
    events = rules.events
    if events is None or events.event is None or rules.updates is None:
        return
    has_type = checked & ~missing_mask(records, events.event)
    if has_type.any() and (has_type & rules.updates.matches(records)).any():
        yield (
            f"a record with {events.event!r} but no {events.user!r} is a catalog update, which lists "
            "its item; send each event with the ID of its user or guest"
        )


def _empty_attributes(
    records: pa.RecordBatch, rules: FieldRules, json_lines: bytes
) -> Iterator[str]:
    """Yield a warning if a catalog update seems to try to clear an attribute."""
    empty = {}  # for each attribute, a mask of the records that give it as null or ""
    for name in sorted(rules.attributes.intersection(records.schema.names)):
        rows = missing_mask(records, name)
        nulls = null_mask(records[name])
        explicit_null = rb'"%b"\s*:\s*null' % re.escape(name.encode())
        # Arrow also has a null if a record omits a field that other records have.
        may_be_omitted = nulls.any() and not nulls.all()
        if may_be_omitted and not re.search(explicit_null, json_lines):
            rows = rows & ~nulls
        if rows.any():
            empty[name] = rows
    if not empty or rules.updates is None:
        return

    is_update = rules.updates.matches(records)
    names = [repr(name) for name, rows in empty.items() if np.any(rows & is_update)]
    if names:
        yield (
            f"a null or empty {', '.join(names[:_NAMED_FIELDS])} leaves the stored value unchanged; to clear "
            "an attribute, send null to POST /v1/items"
        )
