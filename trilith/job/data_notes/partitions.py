"""Warn about partitions that share users or slates, whose records one worker should read."""

from __future__ import annotations

from contextlib import suppress
from itertools import combinations
from typing import TYPE_CHECKING

import numpy as np

from trilith.job.data_notes.note import Note, NoteKind
from trilith.job.tasks import task_of
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.errors import FeatureError
from trilith.model.features.rows import InputRows
from trilith.model.features.slates import is_in_slate
from trilith.model.fids import is_anonymous
from trilith.ps.stream import display_name

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import I64, U64
    from trilith.job.data_notes.preview import DataPreview


def check_user_overlap(preview: DataPreview) -> Iterator[Note]:
    """Yield a warning if two partitions have events of the same user in the period that both previews cover."""
    user = task_of(preview.job).user
    if user is None or preview.workers < 2:
        return

    partitions = _users_and_times(preview, user)
    for (users, times_us), (other_users, other_times_us) in combinations(partitions, 2):
        # Partitions that follow each other in time, such as daily files, are never read side by side.
        begin_us = max(times_us.min(), other_times_us.min())
        end_us = min(times_us.max(), other_times_us.max())
        in_period = (times_us >= begin_us) & (times_us <= end_us)
        other_in_period = (other_times_us >= begin_us) & (other_times_us <= end_us)
        if np.isin(users[in_period], other_users[other_in_period]).any():
            yield Note(
                NoteKind.PARTITIONING,
                f"{preview.workers} workers read partitions that share users, so a worker misses the events "
                "that a user has just had in other partitions, and recommendations get worse: partition "
                f"the stream by {user}, or use one worker",
            )
            return


def _users_and_times(preview: DataPreview, user: str) -> Iterator[tuple[U64, I64]]:
    """Yield the users and times of each previewed partition's first events. Without timestamps, all times are 0."""
    features = preview.examples.features
    event_time = preview.examples.event_time
    feature = {feature.name: feature for feature in features.fid_features}[user]

    for records in preview.chunks:
        times_us = np.zeros(records.num_rows, np.int64)
        rows = InputRows(records, times_us, features.missing)
        with suppress(FeatureError):  # Training reports a missing column.
            users = feature.extract(rows, {}).fids
            is_usable = ~is_anonymous(users)
            if isinstance(event_time, EventTimeSpec):
                times_us = event_time.extract(rows)
                is_usable &= times_us > 0
            if is_usable.any():
                yield users[is_usable], times_us[is_usable]


def check_shared_slate_ids(preview: DataPreview) -> Iterator[Note]:
    """Warn if the same slate ID occurs in several partitions of the stream."""
    column = preview.job.settings.slate_column
    if column is None:
        return

    keys = {
        head.span.partition: preview.examples.features.slate_keys(head.columns)
        for head in preview.heads
    }
    for first, other in combinations(keys, 2):
        if is_in_slate(np.intersect1d(keys[first], keys[other])).any():
            yield Note(
                NoteKind.PARTITIONING,
                f"{display_name(first)} and {display_name(other)} share values of {column}. If those are different slates, give them "
                "different IDs. If they are one slate, use one worker or keep each slate in one partition: otherwise a label "
                "is trained on before the rest of its slate is predicted, and metrics are too good",
                column,
            )
            return
