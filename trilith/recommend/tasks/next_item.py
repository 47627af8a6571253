"""The task of a recommender without a label."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, cast

from trilith.job.model_recipe import NO_SLATES
from trilith.job.schema.compatibility import has_traits
from trilith.job.schema.problems import did_you_mean
from trilith.job.tasks.task import IN_ORDER, Keys, Presets, Task
from trilith.model.labeling.event_weights import EventWeights
from trilith.recommend.tasks.retrieval import SourcedRetrieval
from trilith.worker.stream.batching import BatchSizeGrowth, DensityLimit

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.model.features import FeatureSpec
    from trilith.model.models.recommender import RecommenderModel
    from trilith.worker.metrics.spec import MetricsSpec


class NextItem(Task):
    """Recommend each user's next item, from positive events alone. Task describes the attributes and methods."""

    calls = ("Recommend",)
    takes_context = True
    has_stages = False
    blas_threads = 1  # its matrix products are always small
    compensates = False
    plans_pushes = True
    # The job file section that holds the recommender's keys, such as `user` and `item`. Error messages point to it.
    _section = "model"

    @classmethod
    def complete_keys(cls, keys: Keys, context: list[Keys]) -> Keys:
        """Add features for the user, item, guest and context. Other features default to attributes of the item."""
        model = {"kind": "recommender", "user": "user", "item": "item", **keys["model"]}
        entries = keys.get("features", [])
        roles = ["user", "item", *(["guest"] if model.get("guest") else [])]
        ids = list(dict.fromkeys(str(model[role]) for role in roles))
        names = [entry.get("name") for entry in entries]
        unlisted = [{"name": name} for name in ids if name not in names]

        features = []
        for entry in (*unlisted, *entries):
            is_id = entry.get("name") in ids
            defaults = {"kind": "categorical"} if is_id else {"attribute_of": model["item"]}
            features.append({"name": entry.get("name"), **defaults, **entry})
        features += [{"kind": "categorical", **entry} for entry in context]

        time = keys.get("event_time", IN_ORDER)
        return {**keys, "model": model, "features": features, "event_time": dict(time)}

    @property
    def _options(self) -> RecommenderModel:
        return cast("RecommenderModel", self.job.settings.model)

    def check(self) -> None:
        job = self.job
        settings = self.job.settings
        model = self._options
        if (model.event is None) != (model.weights is None):
            job.reject((self._section,), "event and weights belong together; set both, or neither")
        if model.weights is not None and max(model.weights.values()) <= 0:
            job.reject(
                (self._section, "weights"), "no event would count; give a type a weight above 0"
            )
        if settings.serve.recommend is not None and settings.serve.recommend.item != model.item:
            job.reject(
                ("serve", "recommend", "item"), f"it must equal {self._section}.item, {model.item}"
            )
        self._check_features()

    def _check_features(self) -> None:
        job = self.job
        model = self._options
        features = job.settings.features
        # The plain features are the categorical ones that are not attributes. Only they may serve as the user, item or guest.
        plain = [
            feature.name
            for feature in features
            if feature.kind == "categorical" and getattr(feature, "attribute_of", None) is None
        ]

        ids = {"user": model.user, "item": model.item}
        if model.guest:
            ids["guest"] = model.guest
        for key, name in ids.items():
            if name not in plain:
                job.reject(
                    (self._section, key),
                    f"found {name}, which is not a categorical feature{did_you_mean(name, plain)}; add "
                    f"{{name: {name}, kind: categorical}} to features",
                )
        if model.user == model.item:
            job.reject((self._section, "item"), "user and item must be different features")
        if model.guest in (model.user, model.item):
            job.reject(
                (self._section, "guest"), "guest must be a different feature than user and item"
            )

        id_slots = []  # the slots that the user, item and guest set explicitly
        for place, feature in enumerate(features):
            keys = dict(feature)
            is_id = feature.name in ids.values()
            if keys.get("in_requests") is not None and (is_id or keys.get("attribute_of")):
                problem = (
                    "the sources read the real IDs and attributes; set in_requests only on context"
                )
                job.reject(("features", place, "in_requests"), problem)

            if is_id and keys["slot"] is not None:
                if keys["slot"] in id_slots:
                    job.reject(
                        ("features", place, "slot"), "give the user, item and guest different slots"
                    )
                id_slots.append(keys["slot"])

            if not is_id and keys.get("attribute_of") != model.item:
                self._check_context(place, plain)
            if feature.name != model.item and getattr(feature, "admission", None) is not None:
                reason = "in a recommender, admission applies only to items"
                job.reject(
                    ("features", place, "admission"), f"{reason}; use ttl to limit the state"
                )

    def _check_context(self, place: int, plain: Sequence[str]) -> None:
        """Reject a feature that is neither an ID nor an item attribute. A feed overrides this to allow context."""
        model = self._options
        name = self.job.settings.features[place].name
        ids = ", ".join(filter(None, [model.user, model.item, model.guest]))
        self.job.reject(
            ("features", place),
            f"a recommender uses only {ids} and the item's attributes; set "
            f"attribute_of: {model.item}, add a label to use it as context, or leave {name} out",
        )

    def implied_keys(self) -> Keys:
        return {}

    def target(self) -> EventWeights:
        model = self._options
        columns = self.job.settings.feature_columns
        return EventWeights(
            columns.get(model.item, model.item),
            user=columns.get(model.user, model.user),
            guest=columns.get(model.guest or ""),
            event=model.event,
            weights=tuple((model.weights or {}).items()),
        )

    @property
    def user(self) -> str:
        return self._options.user

    @property
    def item(self) -> str:
        return self._options.item

    @cached_property
    def events(self) -> EventWeights:
        return self.target()

    @property
    def unlisted_events(self) -> EventWeights | None:
        return self.events if self._options.catalog_only else None

    @property
    def presets(self) -> Presets:
        # Larger batches are faster, but the ranking model trains on only a sample of each batch, so it would get fewer
        # examples. The first 1,024 batches therefore stay at 256 events.
        #
        # Later batches double up to twice, but only if that adds at most 30 seconds of event time. The events of a
        # batch do not see each other's updates, so a batch that covered a long time would use stale counts.
        density = DensityLimit(least=256, span_us=30_000_000)
        # 1,024 batches of 256 events are 2**18 records.
        growth = BatchSizeGrowth(after=18, most_doublings=2, density=density)
        return replace(
            Presets.for_counts("recommender"), slates=NO_SLATES, batch_size=256, growth=growth
        )

    def keeps_optimizer(self, stored: str) -> bool:
        return False

    def model_options(self) -> RecommenderModel:
        model = self._options
        stages = self.job.settings.stages
        if stages is not None and (stages.catalog or stages.items):
            model = replace(model, has_catalog=True)
        if self.selection is not None:
            model = replace(model, repeats=self.selection.repeats)
        # Without real timestamps, a page reload cannot be told from a later visit, so count every repeated event.
        if model.repeats and not has_traits(self.job.document, "timestamps"):
            model = replace(model, count_reloads=True)
        return model

    def retrieval(self, features: FeatureSpec) -> SourcedRetrieval:
        return SourcedRetrieval(features, catalog_only=self._options.catalog_only)

    def metrics(self, spec: MetricsSpec, *, is_timed: bool) -> MetricsSpec:
        return spec.without_labels()
