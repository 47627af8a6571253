"""The task of a recommender with a label."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, cast

from trilith.ingest.joiner.spec import REQUEST
from trilith.job.tasks.next_item import NextItem
from trilith.model.features import Cross, History
from trilith.model.labeling.labels import LabelSpec
from trilith.model.recommender.impressions import ImpressionReader
from trilith.model.selection import SelectionRules

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.job.schema.events import LabelSection
    from trilith.job.tasks.task import Presets
    from trilith.model.model import Model
    from trilith.model.models.recommender import RecommenderCore
    from trilith.model.recommender.events import EventWeights
    from trilith.worker.metrics.diagnosis import Underperformance
    from trilith.worker.metrics.spec import MetricsSpec


class Feed(NextItem):
    """Recommend items, and also train on the clicks of the impressions that follow."""

    @property
    def _click(self) -> LabelSection:
        return cast("LabelSection", self.job.settings.label)

    def check(self) -> None:
        super().check()
        join, name = self.job.settings.join, self._click.column
        joined = None if join is None else join.labels.get(name)
        if joined is not None and joined.value not in ("occurred", "ignored"):
            problem = "a recommender predicts whether an action occurs; leave value out"
            self.errors.reject(("join", "labels", name, "value"), problem)

    def _check_context(self, place: int, plain: Sequence[str]) -> None:
        feature = self.job.settings.features[place]
        owner = getattr(feature, "attribute_of", None)
        if owner not in (None, *plain):
            self.errors.reject(
                ("features", place, "attribute_of"),
                f"found {owner}; a feed stores the attributes of one of {', '.join(plain)}",
            )
        if feature.kind in (Cross.kind, History.kind):
            self.errors.reject(
                ("features", place),
                f"a feed has no embeddings for a {feature.kind}; leave {feature.name} out",
            )

    def warnings(self) -> list[str]:
        keys = self.job.document.root
        owners = {entry.get("attribute_of") for entry in keys["features"]}
        owners |= {self.user, self.item, self._options.guest}
        return [
            f"features[{entry['name']}].ttl is ignored: a feed keeps no rows for its context; leave ttl out"
            for entry in keys["features"]
            if entry.get("ttl") and not entry.get("attribute_of") and entry["name"] not in owners
            if keys["model"]["kind"] == "recommender"
        ]

    def target(self) -> EventWeights:
        click = LabelSpec(self._click.column, self._click.positive_if)
        return replace(super().target(), click=click)

    @property
    def selection(self) -> SelectionRules:
        rules = super().selection or SelectionRules()
        return replace(rules, user=self.user, repeats=self._options.repeats)

    @property
    def outside_events(self) -> EventWeights:
        return self.events

    def impression_reader(self, model: Model) -> ImpressionReader:
        clicks = cast("RecommenderCore", model).retrieval.clicks
        assert clicks is not None  # noqa: S101  # the job has selection rules
        return ImpressionReader(clicks.names)

    def logged_item_column(self) -> str:
        return self.events.column

    def unlogged_features(self) -> tuple[str, ...]:
        sections = self.job.settings.features
        return tuple(section.name for section in sections if section.to_feature().attribute_of)

    def omissible_columns(self) -> set[str]:
        """Return the columns that only events or only impressions have."""
        events = self.events
        return {*events.label_columns, *filter(None, [events.event, events.guest])}

    @property
    def presets(self) -> Presets:
        # A feed compares no items, although its batches keep each request whole.
        return replace(super().presets, slate_column=REQUEST)

    def metrics(self, spec: MetricsSpec, *, is_timed: bool) -> MetricsSpec:
        return replace(super().metrics(spec, is_timed=is_timed), has_labels=True)

    def base_rate_warning(self, general: Underperformance) -> Underperformance:
        return general._replace(
            cause="the feed's inputs do not predict its clicks; check that each click names the request and "
            "item of its impression, and add item attributes or context"
        )
