"""Warn if the workers of a recommender read partitions that share users."""

from __future__ import annotations

from contextlib import suppress
from itertools import combinations
from typing import TYPE_CHECKING

import numpy as np

from trilith.job.tasks import task_of
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.errors import FeatureError
from trilith.model.features.rows import InputRows
from trilith.model.fids import is_anonymous

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import I64, U64
    from trilith.job.data_notes.preview import DataPreview


def check_user_overlap(poll: DataPreview) -> Iterator[str]:
    """Yield a warning if two partitions have events of the same user in the period that both previews cover."""
    user = task_of(poll.job).user
    if user is None or poll.workers < 2:
        return
    for pair in combinations(_users_and_times(poll, user), 2):
        # Partitions that follow each other in time, such as daily files, are never read side by side.
        begin_us = max(times_us.min() for _, times_us in pair)
        end_us = min(times_us.max() for _, times_us in pair)
        first, other = (users[(at >= begin_us) & (at <= end_us)] for users, at in pair)
        if np.isin(first, other).any():
            yield (
                f"{poll.workers} workers read partitions that share users, so a worker misses the events "
                "that a user has just had in other partitions, and recommendations get worse: partition "
                f"the stream by {user}, or use one worker"
            )
            return


def _users_and_times(poll: DataPreview, user: str) -> Iterator[tuple[U64, I64]]:
    """Yield the users and times of each previewed partition's first events."""
    features, event_time = poll.examples.features, poll.examples.event_time
    feature = {feature.name: feature for feature in features.fid_features}[user]
    for records in poll.first_chunks():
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
