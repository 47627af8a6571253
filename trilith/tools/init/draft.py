"""Draft a job from a sample of its data, with a reason for each inferred setting."""

from __future__ import annotations

import shlex
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.formatting import limit_reasons
from trilith.job.recipe.intercept import intercept_feature
from trilith.model.loss import LOGISTIC, LOSSES
from trilith.tools.init.catalog import CatalogDrafter
from trilith.tools.init.columns import ITEM_WORDS, USER_WORDS, ColumnProfile, word_set
from trilith.tools.init.drafter import Draft, Drafter, ExcludedColumn, Options
from trilith.tools.init.errors import InitError, NoIdsError, NoLabelError
from trilith.tools.init.features import (
    Feature,
    infer_feature,
    infer_features,
    list_item_feature,
    time_of_week_features,
    uselessness_reason,
)
from trilith.tools.init.label import (
    ACTIONS,
    LABELS,
    find_label_column,
    has_outcome_name,
    infer_label,
)
from trilith.tools.init.leaks import detect_leak, has_one_choice_per_value
from trilith.tools.init.lists import LISTS, attach_weights, infer_sequences
from trilith.tools.init.log_and_catalog import draft_with_catalog, find_tables
from trilith.tools.init.pairs import select_feature_crosses
from trilith.tools.init.recommender import ROLES, RecommenderDrafter, best_column_by_name
from trilith.tools.init.sample import sample_data
from trilith.tools.init.weight import counts_examples, has_count_name, has_count_values

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.tools.init.event_time import TimeColumn
    from trilith.tools.init.label import Label
    from trilith.tools.init.sample import Sample

_SLATES = word_set("impression request query search srch slate pageview display")
_NO_OWNER = "its length varies; it may be the `weights` of a list"
# Hidden layers need about this many examples to beat a simpler model.
_ENOUGH_FOR_LAYERS = 5_000


def _draft_one_table(tables: Sequence[str], options: Options) -> Draft:
    """Draft a job from the largest table, or else from the fullest list of items. Raises InitError."""
    try:
        return replace(draft_job(tables[0], options), data=tables[0])
    except InitError:
        catalogs = []
        for table in tables[1:]:
            with suppress(InitError):
                draft = replace(draft_job(table, options), data=table)
                item = draft.sample.columns.get(str(draft.item))
                if draft.label is None and item and best_column_by_name([item], ROLES["item"]):
                    catalogs.append(draft)
        if not catalogs:
            raise
        return max(catalogs, key=lambda draft: len(draft.features))


def _note_unused(draft: Draft, tables: Sequence[str]) -> Draft:
    used = draft.data, draft.sections.get("stages", {}).get("items", {}).get("path")
    advice = "to choose the files, give LOG --catalog FILE"
    notes = [f"{table} is not used; {advice}" for table in tables if table not in used]
    return replace(draft, notes=[*draft.notes, *notes])


def draft_job(path: str, options: Options) -> Draft:
    """Profile a file, folder, pattern or table, and draft a job that trains on it.

    Data without a label gets a recommender. Raises InitError if the user must decide something, or SourceError if the data is unreadable.
    """
    if options.catalog is not None and not options.online:
        raise InitError("only a feed loads a catalog; add --online")
    if options.catalog not in (None, path):
        return draft_with_catalog([path], [str(options.catalog)], options)
    may_be_feed = options.online and not options.wants_label
    if may_be_feed and len(tables := find_tables(path, options)) > 1:
        with suppress(NoIdsError):
            draft = draft_with_catalog(tables, tables, options)
            outcomes = draft.sample.columns.values()
            if options.wants_recommender or not any(
                has_outcome_name(c, LABELS | ACTIONS) for c in outcomes
            ):
                return _note_unused(draft, tables)
        with suppress(InitError):
            if (draft := _draft_one_table(tables, options)).label is None:
                return _note_unused(draft, tables)
    sample = sample_data(path, options.source)
    columns = sample.columns
    item = None
    if may_be_feed:
        lister = CatalogDrafter(sample, options)
        with suppress(InitError):  # the other drafters report an unknown column
            item = lister.item_column(is_certain=options.catalog is not None)
        if item is not None and (options.wants_recommender or not lister.has_label(item)):
            return lister.build_catalog_draft(item)
    are_named = sample.source.get("header", True) or options.source.columns is not None
    if options.wants_recommender:
        return RecommenderDrafter(sample, options).build_draft(are_named=are_named)
    try:
        chosen = find_label_column(columns, options.label, are_named=are_named)
        others = [column for column in columns.values() if column is not chosen]
        label = infer_label(chosen, others, options.positive_if, options.loss)
    except NoLabelError as error:
        if options.wants_label:
            raise
        try:
            return RecommenderDrafter(sample, options).build_draft(are_named=are_named)
        except NoIdsError:
            raise NoLabelError(
                f"{error}. For a log of positive events, such as purchases, give --user and --item. "
                "For a list of items, give --online and --item"
            ) from None
    draft = _LabelDrafter(sample, label, options).build_draft()
    if not (are_named or options.label in (None, chosen.name) or str(options.label).isdecimal()):
        note = (
            f"no header was found, so {chosen.name} is only a guess for the label {options.label}; "
            "give --label with its position, or --columns"
        )
        draft = replace(draft, notes=[note, *draft.notes])
    is_guessed = may_be_feed and not has_outcome_name(chosen, LABELS | ACTIONS)
    is_guessed |= not (are_named or options.wants_label) and len(columns) <= 4
    if (item is not None or is_guessed) and not label.explode:
        note = "if the file lists items, or events such as purchases or visits, give --model recommender"
        return replace(draft, notes=[*draft.notes, note])
    return draft


def add_pair_counts(draft: Draft) -> Draft:
    """Add pair counts to a draft whose features are final, if its model supports them."""
    loss = LOSSES.get(draft.sections.get("label", {}).get("loss"), LOGISTIC)
    if draft.label is None or not loss.stacked_labels or "bandit" in draft.sections:
        return draft
    if "weight" in draft.sections:  # such rows are often aggregates, which pair counts cannot use
        return draft
    records = draft.sample.records
    columns = dict(zip(records.schema.names, records.columns, strict=True))
    pairs = select_feature_crosses(
        [feature.entry for feature in draft.features], columns.get, draft.label.target
    )
    if pairs == "off":
        return draft
    reasons = draft.reasons | {"pairs": "label counts of feature pairs correct the model"}
    return replace(draft, sections=draft.sections | {"pairs": pairs}, reasons=reasons)


class _LabelDrafter(Drafter):
    def __init__(self, sample: Sample, label: Label, options: Options) -> None:
        super().__init__(sample, options)
        self._label = label
        self._times.pop(label.column.name, None)

    def build_draft(self) -> Draft:
        time = self._select_event_time()
        self._add_label()
        self._add_weight()
        features = self._infer_features(time)
        self._add_model(features, is_timed=time is not None and time.has_calendar_dates)
        return self._build_draft(time, features, self._label, self._find_item_column(features))

    def _add_label(self) -> None:
        label = self._label
        if label.explode:
            self._sections["explode"] = label.explode
        if label.section is not None:
            self._sections["label"] = label.section
        self._reasons["explode" if label.explode else "label"] = label.reason
        if label.target is None:
            return
        target = label.target[~np.isnan(label.target)]
        self._set_max_unusable(1 - len(target) / len(label.target), "label")
        changes = np.count_nonzero(np.diff(target))
        if not changes and self._sample.is_complete:
            raise InitError(
                f"all records have the same label in {label.column.name}, so there is nothing to learn; "
                "give another --label or --positive-if"
            )
        if not changes:
            self._notes.append(
                "all sampled records have the same label, so leaks were not detected"
            )

    def _add_weight(self) -> None:
        """Make a column the weight if it is given or counts the examples, so that it is no feature."""
        options = self._options
        label = self._label
        if options.weight is not None:
            found = [self._columns[self._find_column(options.weight, "--weight")]]
        else:
            found = [
                column
                for column in self._columns.values()
                if has_count_name(column)
                and has_count_values(column)
                and column.name not in {label.column.name, *self._kept, *self._dropped}
                and not options.online
            ]
        for column in found:
            others = [
                other
                for other in self._columns.values()
                if other not in (label.column, *found)
                and not uselessness_reason(other, is_complete=self._sample.is_complete)
            ]
            is_counted = has_count_values(column) and counts_examples(column, label, others)
            if is_counted or options.weight is not None:
                is_counted |= has_count_values(column) and has_count_name(column)
                self._set_weight(column, is_counted=is_counted)
                return
        self._notes += [
            f"if each row stands for as many examples as {column.name} says, give --weight {column.name}"
            for column in found
        ]

    def _set_weight(self, column: ColumnProfile, *, is_counted: bool) -> None:
        name = column.name
        numbers = column.numbers
        if self._options.online:
            raise InitError(
                "the examples of a closed loop have no weights; leave out --weight or --online"
            )
        if column is self._label.column or numbers is None or not (numbers > 0).any():
            raise InitError(
                f"--weight needs a column of positive numbers other than the label, not {name}"
            )
        self._sections["weight"] = {"column": name} | ({"counts": True} if is_counted else {})
        self._reasons["weight"] = (
            "a row stands for that many examples" if is_counted else "as given"
        )
        self._set_max_unusable(1 - float((numbers >= 0).mean()), "weight")

    def _infer_features(self, time: TimeColumn | None) -> list[Feature]:
        options = self._options
        label = self._label
        kinds = self._kinds
        kept = set(self._kept)
        if options.item is not None and not label.explode:
            kept.add(self._find_column(options.item, "--item"))
        if label.column.name in kept:
            raise InitError(f"{label.column.name} is the label, so it cannot be a feature")
        exploded = {source: name for name, source in label.explode.get("columns", {}).items()}
        classes = {*label.column.values} if label.column.numbers is None else set()
        weight = self._sections.get("weight", {}).get("column")
        used = {label.column.name, time and time.column.name, weight}
        features = []
        blanks = set[str]()
        # The user comes first, because statistics take the first context feature for the user.
        for column in sorted(self._columns.values(), key=lambda c: not c.has_name_in(USER_WORDS)):
            name = column.name
            if name == next(iter(exploded), None):
                entry = {"name": exploded[name], "kind": "categorical"}
                features.append(Feature(entry, f"each item of {name}"))
            elif name in used and name not in kept:
                continue
            elif name in self._dropped:
                self._excluded.append(ExcludedColumn(name, "as given"))
            elif name not in kept and (left_out := self._exclusion_reason(column, time)):
                self._excluded.append(left_out)
            elif (
                name not in kinds
                and column.numbers is not None
                and classes & {*column.missing_markers}
            ):
                entry = infer_feature(column, "categorical").entry
                features.append(Feature(entry, "its marker of a missing number is also a label"))
            elif name in exploded:
                features.append(list_item_feature(name, column))
            else:
                kind = kinds.get(name, "categorical" if name == options.item else None)
                features += (
                    [infer_feature(column, kind=kind)]
                    if kind
                    else infer_features(column, self._columns, label.target)
                )
                if features[-1].entry["kind"] == "numeric":
                    blanks.update(column.missing_markers)
        features = [*infer_sequences(features, self._columns, kinds, label)]
        attach_weights(features, self._columns, kinds)
        for feature in [own for own in features if own.entry["kind"] in LISTS]:
            if feature.column not in kept and self._columns[feature.column].has_ragged_floats:
                features.remove(feature)
                self._excluded.append(ExcludedColumn(feature.column, _NO_OWNER))
        if not features:
            excluded = (f"{entry.column}: {entry.reason}" for entry in self._excluded)
            reasons = "".join(f"; {reason}" for reason in limit_reasons(excluded))
            raise InitError(f"no column is usable as a feature{reasons}. Give --keep COLUMN")
        if self._sample.source["format"] == "libsvm":  # its lists have every index as an ID
            blanks |= self._dropped | {entry.column for entry in self._excluded if entry.is_leak}
        self._set_missing(blanks)
        clocks = [] if time is None else time_of_week_features(time, label.target)
        features += [feature for feature in clocks if feature.entry["name"] not in self._columns]
        if intercept := intercept_feature([feature.entry for feature in features]):
            features.append(Feature(intercept, "a constant ID, which per-example training needs"))
        return features

    def _exclusion_reason(
        self, column: ColumnProfile, time: TimeColumn | None
    ) -> ExcludedColumn | None:
        name = column.name
        times = self._times.get(column.name)
        if self._label.explode.get("columns", {}).get(name, name) != name:
            return ExcludedColumn(name, "explode uses this name for the shown item")
        useless = uselessness_reason(column, is_complete=self._sample.is_complete)
        useless = None if column.has_objects and column.has_weighted_ids else useless
        # A row ID may follow the label too, but "row ID" is the better explanation.
        may_leak = useless is None or not column.present.all()
        leak = detect_leak(column, self._label) if may_leak else None
        if leak is not None and leak.is_certain:
            return ExcludedColumn(name, leak.reason, is_leak=True)
        if times is not None and len(column.values) > 1:
            if time is not None and (times.us > time.us)[times.us >= 0].mean() > 0.9:
                return ExcludedColumn(name, "it is a time after the event", is_leak=True)
            return ExcludedColumn(name, "it is a time, but not the event time")
        if useless is not None:
            return ExcludedColumn(name, useless)
        is_named = name == "qid" or (column.has_name_in(_SLATES) and column.words[-1] == "id")
        # An aggregated log also has one positive row for each value.
        is_open = not ("weight" in self._sections or "impression" in self._train.get("metrics", ()))
        if is_named or (is_open and has_one_choice_per_value(column, self._label)):
            if not self._label.explode and (self._label.is_binary or name == "qid"):
                self._train.setdefault("metrics", {}).setdefault("impression", name)
            return ExcludedColumn(name, "it identifies a slate")
        if leak is not None:
            self._notes.append(f"{leak.warning(name)} with --drop {shlex.quote(name)}")
        return None

    def _add_model(self, features: Sequence[Feature], *, is_timed: bool) -> None:
        dense = sum(feature.entry["kind"] in ("numeric", "vector", "text") for feature in features)
        is_large = self._sample.records.num_rows >= _ENOUGH_FOR_LAYERS
        if self._label.explode and is_timed and is_large:
            self._sections["statistics"] = "auto"
            self._reasons["statistics"] = "recent views and clicks help to rank a slate"
            kind = "deepfm"
            reason = "hidden layers combine statistics"
        elif LOSSES.get((self._label.section or {}).get("loss", ""), LOGISTIC).of_numbers:
            kind = "fm"
            reason = "with pair counts, it learns curves and interactions in one pass"
        elif dense and is_large:
            kind = "deepfm"
            reason = "hidden layers combine numeric features"
        elif len(features) - dense > 1:
            kind = "fm"
            reason = "a factorization machine learns which IDs go together"
        else:
            kind = "logistic"
            reason = "there are no pairs of IDs to combine"
        self._sections["model"] = {"kind": self._options.model or kind}
        self._reasons["model"] = "as given" if self._options.model else reason

    def _find_item_column(self, features: Sequence[Feature]) -> str | None:
        if self._label.explode:
            return str(next(iter(self._label.explode["columns"])))
        if self._options.item is not None:
            return self._find_column(self._options.item, "--item")
        names = [own.entry["name"] for own in features if own.entry["kind"] == "categorical"]
        columns = filter(None, map(self._columns.get, names))
        return next((column.name for column in columns if column.has_name_in(ITEM_WORDS)), None)
