"""The task of a feed: a recommender that also has a click label."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, cast

from xxhash import xxh3_64_intdigest

from trilith.ingest.joiner.spec import REQUEST
from trilith.job.tasks.labels import model_heads
from trilith.model.features import Cross, History
from trilith.model.fids import IDENTITY_MASK
from trilith.model.labeling.labels import LabelSpec
from trilith.model.logged_columns import SOURCE
from trilith.model.selection import SelectionRules
from trilith.recommend.model.further_labels import FurtherLabel
from trilith.recommend.tasks.next_item import NextItem

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ingest.joiner.spec import LabelSpec as JoinedLabel
    from trilith.job.schema.events import LabelSection
    from trilith.job.tasks.task import Presets
    from trilith.model.labeling.event_weights import EventWeights
    from trilith.model.labeling.heads import Head
    from trilith.model.models.recommender import RecommenderModel
    from trilith.worker.metrics.diagnosis import Underperformance
    from trilith.worker.metrics.spec import MetricsSpec


class Feed(NextItem):
    """Recommend items, and also train on the clicks of the impressions that follow."""

    is_feed = True

    @property
    def _click(self) -> LabelSection:
        """The job's first or only label, which is the click."""
        settings = self.job.settings
        return cast("LabelSection", settings.labels[0] if settings.labels else settings.label)

    def check(self) -> None:
        super().check()
        rules = super().selection
        if rules is not None and rules.user not in (None, self.user):
            problem = f"it must equal {self._section}.user, {self.user}"
            self.job.reject(("serve", "recommend", "selection", "user"), problem)

        join = self.job.settings.join
        click_column = self._click.column
        joined = None if join is None else join.labels.get(click_column)
        if joined is not None and joined.value not in ("occurred", "ignored"):
            problem = "a feed's first label is whether an action occurs; leave value out"
            self.job.reject(("join", "labels", click_column, "value"), problem)

        for place, label in enumerate((self.job.settings.labels or [])[1:], 1):
            if join is not None and label.column not in join.labels.keys() - {click_column}:
                self.job.reject(
                    ("labels", place, "column"),
                    f"found {label.column}; each label after the click needs an entry of its own in join.labels",
                )

    def heads(self) -> tuple[Head, ...]:
        return ()  # even with several labels, the loss and metrics cover only the click label

    def joined_label(self, label: JoinedLabel) -> JoinedLabel:
        """Return the joiner's settings for a label.

        The joiner writes the click with the example. It writes each other label in a separate record, once it is final.
        """
        sections = self.job.settings.labels
        if sections is None or label.name == self._click.column:
            return label

        # Several labels may read this column. Each has a set of columns that it is conditional on.
        conditions = [
            {sections[index].column for index in head.conditions}
            for section, head in zip(sections, model_heads(self.job), strict=True)
            if section.column == label.name
        ]
        # The joiner has one list of conditions per column, so these sets may differ only in the column itself and the click.
        implied = {label.name, self._click.column}
        distinct_conditions = {frozenset(columns - implied) for columns in conditions}
        if len(distinct_conditions) > 1:
            problem = f"the labels of column {label.name} have different conditions; join its action under two names"
            self.job.reject(("labels",), problem)

        given = sorted(set.intersection(*conditions)) if conditions else []
        return replace(super().joined_label(label), is_deferred=True, given=tuple(given))

    def model_options(self) -> RecommenderModel:
        options = super().model_options()
        sections = self.job.settings.labels
        if sections is None:
            return options

        heads = model_heads(self.job)
        labels = []
        for place, (section, head) in enumerate(zip(sections[1:], heads[1:], strict=True), 1):
            with self.job.located_at("labels", place):
                spec = LabelSpec(section.column, section.positive_if, head.loss)
            # The salt is a hash of the label's definition, so it changes if the label is redefined.
            definition = (
                head.name,
                section.column,
                section.positive_if,
                section.given,
                head.loss.link,
            )
            salt = xxh3_64_intdigest(ascii(definition).encode()) & IDENTITY_MASK
            labels.append(FurtherLabel(head.name, spec, head.conditions, salt))
        return replace(options, click_name=heads[0].name, further_labels=tuple(labels))

    def _check_context(self, place: int, plain: Sequence[str]) -> None:
        """Reject context that a feed cannot use. `plain` names the categorical features that are not attributes."""
        feature = self.job.settings.features[place]
        owner = getattr(feature, "attribute_of", None)
        if owner not in (None, *plain):
            self.job.reject(
                ("features", place, "attribute_of"),
                f"found {owner}; a feed stores the attributes of one of {', '.join(plain)}",
            )
        if feature.kind in (Cross.kind, History.kind) and self.job.settings.candidates is None:
            self.job.reject(
                ("features", place),
                f"a feed has no embeddings for a {feature.kind}; leave {feature.name} out, or use fm with `candidates`",
            )

    def warnings(self) -> list[str]:
        warnings = []
        if self.job.settings.serve.impressions:
            warnings = [
                f"servers do not log {name} for weight or group_by; use a context feature's column"
                for name in self._unlogged_columns()
            ]

        keys = self.job.document.root
        # A context feature is not an attribute, has no attributes, and is not the user, item or guest.
        non_context = {entry.get("attribute_of") for entry in keys["features"]}
        non_context |= {self.user, self.item, self._options.guest}
        for entry in keys["features"]:
            is_context = not entry.get("attribute_of") and entry["name"] not in non_context
            if is_context and entry.get("ttl") and keys["model"]["kind"] == "recommender":
                warnings.append(
                    f"features[{entry['name']}].ttl is ignored: a feed keeps no rows for its context; leave ttl out"
                )
        return warnings

    def _unlogged_columns(self) -> list[str]:
        """Return the columns of `weight` and `group_by` that the job's servers and joiner do not write."""
        from trilith.serving.server.impression_columns import POSITION, RESERVED

        settings = self.job.settings
        logged = {*RESERVED, POSITION, SOURCE}
        features = (
            feature for feature in settings.features if feature.name not in self.unlogged_features()
        )
        logged.update(
            settings.computed or (), *(feature.to_feature().columns for feature in features)
        )
        logged.update(settings.join.labels if settings.join else ())
        weights = [settings.weight.column] if settings.weight else []
        return sorted({*weights, *settings.train.metrics.group_by} - logged)

    def target(self) -> EventWeights:
        click = LabelSpec(self._click.column, self._click.positive_if)
        return replace(super().target(), click=click)

    @property
    def selection(self) -> SelectionRules:
        rules = super().selection or SelectionRules()
        return replace(rules, user=self.user, repeats=rules.repeats or self._options.repeats)

    def logged_item_column(self) -> str:
        return self.events.column

    def unlogged_features(self) -> tuple[str, ...]:
        sections = self.job.settings.features
        return tuple(section.name for section in sections if section.to_feature().attribute_of)

    def omissible_columns(self) -> set[str]:
        """Return the columns that only events or only impressions have."""
        events = self.events
        settings = self.job.settings
        further = [
            section.column for section in (*(settings.labels or ()), settings.weight) if section
        ]
        further += settings.train.metrics.group_by
        return {*events.label_columns, *further, *filter(None, [events.event, events.guest])}

    @property
    def presets(self) -> Presets:
        # Each request is a slate, so that no batch splits a request. This does not turn on the slate ranking metrics.
        return replace(super().presets, slate_column=REQUEST)

    def metrics(self, spec: MetricsSpec, *, is_timed: bool) -> MetricsSpec:
        heads = model_heads(self.job)
        return replace(
            super().metrics(spec, is_timed=is_timed),
            has_labels=True,
            label=heads[0].name if heads else spec.label,
            further_labels=tuple((head.name, head.loss.of_numbers) for head in heads[1:]),
        )

    def base_rate_warning(self, general: Underperformance) -> Underperformance:
        return general._replace(
            cause="the feed's inputs do not predict its clicks; check that each click names the request and "
            "item of its impression, and add item attributes or context"
        )
