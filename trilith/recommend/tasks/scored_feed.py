"""The task of a job with a `candidates` section (docs/design/models.md#scorer)."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING

from trilith.base.section import section_to_dict
from trilith.job.model_recipe import Decision
from trilith.job.tasks.labels import model_heads
from trilith.job.tasks.task import IN_ORDER
from trilith.model.models.recommender import RecommenderModel
from trilith.model.pipeline import STAGES, Pipeline
from trilith.ps.optimizers import Sgd
from trilith.recommend.model.core import RecommenderCore
from trilith.recommend.model.position_bias import PositionBias
from trilith.recommend.tasks.feed import Feed

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.job.tasks.task import Keys, Presets
    from trilith.model.labeling.heads import Head
    from trilith.model.model import Model
    from trilith.model.stages.stage import PipelineSpec
    from trilith.worker.metrics.spec import MetricsSpec


class ScoredFeed(Feed):
    """Run a feed in which the job's model, the scorer, adds its logits to the inputs of the best candidates."""

    takes_context = False
    _section = "candidates"

    @classmethod
    def complete_keys(cls, keys: Keys, context: list[Keys]) -> Keys:
        """Add the features of the user, item and guest. Other features are context unless they have `attribute_of`."""
        if not isinstance(keys["candidates"], dict):
            return keys  # validation reports it

        section = {"user": "user", "item": "item", **keys["candidates"]}
        ids = [str(section[role]) for role in ("user", "item", "guest") if section.get(role)]
        entries = keys.get("features", [])
        names = [entry.get("name") for entry in entries]
        unlisted = [{"name": name} for name in ids if name not in names]
        features = [
            {"kind": "categorical", **entry} if entry.get("name") in ids else entry
            for entry in (*unlisted, *entries)
        ]
        return {"event_time": dict(IN_ORDER), **keys, "candidates": section, "features": features}

    @cached_property
    def _options(self) -> RecommenderModel:
        return RecommenderModel(**section_to_dict(self.job.settings.candidates), kind="recommender")

    def check(self) -> None:
        if not (self.job.settings.label or self.job.settings.labels):
            self.job.reject(
                ("label",),
                "is missing; the model trains on impressions, so add label: {column: click}",
            )
        super().check()

    def heads(self) -> tuple[Head, ...]:
        """Return the scorer's labels. A kind without heads scores only the click."""
        return model_heads(self.job) if self.job.settings.model.has_heads else ()

    def keeps_optimizer(self, stored: str) -> bool:
        # A feed without a scorer stores SGD only to add up its counts, so a new scorer must not inherit it.
        return stored != Sgd.name

    def counted_labels(self) -> tuple[str, ...]:
        return (self._click.column,)  # the feed has its own means of the other labels

    def unlogged_features(self) -> tuple[str, ...]:
        return ()

    @property
    def presets(self) -> Presets:
        stacking = Decision(False, "the feed's regressions correct the model", "candidates")
        return replace(
            super().presets,
            stacking=stacking,
            row_optimizer=None,
            dense_optimizer=None,
            growth=None,  # the scorer takes one step per batch
            grain="batch",
        )

    def model_factory(
        self, general: Callable[[], Model], spec: PipelineSpec
    ) -> Callable[[], Model]:
        """Return a factory of the recommender, which holds the scorer's pipeline. `general` is not used."""
        folder = self.job.code_folder
        seed = self.job.settings.train.seed
        scorer = self.job.settings.model.with_job_settings(folder, seed)
        make_core = partial(scorer.build, heads=spec.loss.heads)
        make_scorer = partial(Pipeline, make_core, spec, [*STAGES, PositionBias])
        sources = self.model_options().with_job_settings(folder, seed)
        return partial(
            RecommenderCore, spec.layout, sources, make_scorer, spec.loss.heads or ("click",)
        )

    def metrics(self, spec: MetricsSpec, *, is_timed: bool) -> MetricsSpec:
        return replace(super().metrics(spec, is_timed=is_timed), heads=())
