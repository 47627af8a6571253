"""One object for each task, which makes all decisions that depend on it (docs/design/models.md#tasks).

Interface: `task_of` and `task_type` choose a `task.Task`. `labels` resolves a job's labels.
`retrieval.Retrieval` has the parts that recommending adds to a task.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from trilith.base.hooks import Hook
from trilith.job.schema.tables_alone import is_tables_alone
from trilith.job.tasks.task import Task

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.job.schema.job_file import LoadedJob


def task_of(job: LoadedJob) -> Task:
    """Return the task of a job. A stored model gets its task from its definition, which is a job too."""
    return task_type(job.document.root)(job)


def task_type(keys: Mapping[str, Any]) -> type[Task]:
    """Return the task that a job's keys describe, even if they are still incomplete."""
    kind = (keys.get("model") or {}).get("kind")
    if is_tables_alone(keys):
        from trilith.job.tasks.tables_alone import TablesAlone

        return TablesAlone
    if keys.get("bandit"):
        from trilith.job.tasks.bandit import Bandit

        return Bandit
    if keys.get("candidates") is not None:
        return _load_task(Hook.SCORED_FEED_TASK)
    if kind == "recommender":
        has_label = keys.get("label") is not None or keys.get("labels") is not None
        return _load_task(Hook.FEED_TASK if has_label else Hook.NEXT_ITEM_TASK)
    if kind == "counting":
        from trilith.job.tasks.counting import CountingProbe

        return CountingProbe
    return Task


def _load_task(hook: Hook) -> type[Task]:
    return cast("type[Task]", hook.load())
