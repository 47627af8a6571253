"""The only references from the core to trilith.recommend, which loads only for jobs that recommend."""

from __future__ import annotations

from enum import Enum
from pkgutil import resolve_name
from typing import Any


class Hook(Enum):
    """The import path of an object that implements an interface of the core (docs/design/retrieval.md#hooks)."""

    # Subclasses of job.tasks.task.Task.
    NEXT_ITEM_TASK = "trilith.recommend.tasks.next_item:NextItem"
    FEED_TASK = "trilith.recommend.tasks.feed:Feed"
    SCORED_FEED_TASK = "trilith.recommend.tasks.scored_feed:ScoredFeed"
    # The job.tasks.retrieval.Retrieval of any other task that has serve.recommend.
    RETRIEVAL = "trilith.recommend.tasks.retrieval:EmbeddingRetrieval"
    # The model.model.Model of the kind `recommender`.
    MODEL = "trilith.recommend.model.core:RecommenderCore"
    # A serving.recommend_hook.Recommends.
    SERVER = "trilith.recommend.serving.recommender:Recommender"
    # A model.deleted_ids.PurgeRule.
    PURGE_RULE = "trilith.recommend.model.purge:PairPurgeRule"

    def load(self) -> Any:
        """Import the object and return it."""
        return resolve_name(self.value)
