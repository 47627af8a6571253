"""A limit on the fields that the joiner passes on although the job does not read them.

A batch of examples has a column for every field of any of its records. If senders keep inventing names, such as one for
each ID, its size would grow with the square of the records.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.model.columns.packed import packed_statistic_names

if TYPE_CHECKING:
    import pyarrow as pa

# The widest public click logs have a few hundred fields in all.
MOST_UNREAD_FIELDS = 2_000
_SERVED_SUFFIX = " as served"


def is_read_field(name: str, read_fields: frozenset[str]) -> bool:
    """Return whether a job reads a field. That includes the columns in which servers log a model's state."""
    return (
        name in read_fields or name.endswith(_SERVED_SUFFIX) or bool(packed_statistic_names(name))
    )


class FieldLimit:
    """Admits up to MOST_UNREAD_FIELDS unread fields at a time. Not thread-safe."""

    def __init__(self, read_fields: frozenset[str]) -> None:
        self._read_fields = read_fields
        # The admitted fields that the job does not read, each with the event time until which it keeps its place.
        self._held_until_us: dict[str, int] = {}

    def apply(
        self, records: pa.RecordBatch, watermark_us: int, until_us: int
    ) -> tuple[pa.RecordBatch, int]:
        """Return the records without the fields that exceed the limit, and the number of values in those.

        until_us: The watermark at which the joiner will no longer hold these records.
        """
        names = records.schema.names
        held = self._held_until_us
        held.update((name, until_us) for name in names if name in held)
        new = [
            index
            for index, name in enumerate(names)
            if name not in held and not is_read_field(name, self._read_fields)
        ]
        if len(held) + len(new) > MOST_UNREAD_FIELDS:
            held = {name: held_us for name, held_us in held.items() if held_us >= watermark_us}
            self._held_until_us = held
            new.sort(key=lambda index: records.column(index).null_count)  # prefer the fullest

        free = MOST_UNREAD_FIELDS - len(held)
        held.update((names[index], until_us) for index in new[:free])
        dropped = set(new[free:])
        if not dropped:
            return records, 0
        values = sum(len(records) - records.column(index).null_count for index in dropped)
        return records.select(
            [index for index in range(len(names)) if index not in dropped]
        ), values
