"""Decide whether a worker updates the model after each example or after each batch."""

from typing import Literal

# batch: one update per mini-batch. example: each example sees the updates of all earlier examples. auto: per
# example while the job's only shard is in the worker's process, and otherwise per batch.
Grain = Literal["batch", "example", "auto"]


def trains_per_example(grain: Grain | None, shards: int, *, is_local: bool) -> bool:
    """Return whether updates are per example. `is_local` means that the shards are in the worker's process."""
    return grain == "example" or (grain == "auto" and is_local and shards == 1)
