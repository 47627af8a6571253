"""Draft a job that predicts a label.

If each record lists a slate of shown items, `label.explode` is the section that splits it into examples, and
`label.target` is None. The section's `columns` maps each new column to its source list, with the shown items first.

The base class collects the job's `_sections` and their comments (`_reasons`). `_columns` has the profiles by name, and
`_times` those that parse as times. `_kept`, `_dropped` and `_kinds` have the columns of --keep, --drop and --kind.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.formatting import limit_reasons
from trilith.ingest.sources.formats.sparse.column_names import WEIGHT
from trilith.job.data_notes.condense import PREPARED_FORMATS
from trilith.job.data_notes.note import Note, NoteKind
from trilith.job.recipe.intercept import intercept_feature
from trilith.model.loss import LOGISTIC, LOSSES
from trilith.tools.init.columns import ITEM_WORDS, USER_WORDS, ColumnProfile, word_set
from trilith.tools.init.drafter import Draft, Drafter, Options
from trilith.tools.init.errors import InitError
from trilith.tools.init.exclusions import ExcludedColumn, Exclusion
from trilith.tools.init.features import (
    Feature,
    exclude_if_useless,
    infer_feature,
    infer_features,
    list_item_feature,
    time_of_week_features,
)
from trilith.tools.init.leaks import copies_label, detect_leak, has_one_choice_per_value
from trilith.tools.init.lists import LISTS, attach_weights, infer_sequences
from trilith.tools.init.weight import counts_examples, has_count_name, has_count_values

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.job.data_notes.label_leakage import Leak
    from trilith.tools.init.event_time import TimeColumn
    from trilith.tools.init.label import Label
    from trilith.tools.init.sample import Sample

# A column such as request_id identifies the slate to which an example belongs.
_SLATES = word_set("impression request query search srch slate pageview display")
_NO_OWNER = "its length varies; it may be the `weights` of a list"
# Hidden layers need about this many examples to beat a simpler model.
_ENOUGH_FOR_LAYERS = 5_000

# A time that follows the event in more than this share of the records is unknown at serving time.
_LATER_SHARE = 0.9


class LabelDrafter(Drafter):
    """Infers the event time, weight, features and model that go with a label."""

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
        is_constant = np.count_nonzero(np.diff(target)) == 0
        if is_constant and self._sample.is_complete:
            raise InitError(
                f"all records have the same label in {label.column.name}, so there is nothing to learn; "
                "give another --label or --positive-if"
            )
        if is_constant:
            self._notes.append(
                Note(
                    NoteKind.LIMITATION,
                    "all sampled records have the same label, so leaks were not detected",
                )
            )

    def _add_weight(self) -> None:
        """Make a column the weight if it is given or counts the examples, so that it is no feature."""
        if self._options.weight is not None:
            column = self._columns[self._find_column(self._options.weight, "--weight")]
            # For a column that the user gave, the name and the values suffice to show that it counts examples.
            is_counted = has_count_values(column) and (
                self._counts_examples(column, [column]) or has_count_name(column)
            )
            self._set_weight(column, is_counted=is_counted)
            return

        name = self._sample.weight_column
        if name == WEIGHT and name in self._dropped:
            raise InitError(
                "only a job that uses `weight` can read lines that begin with LABEL:WEIGHT; "
                "leave out --drop weight, or remove the weights from the file"
            )
        if name is not None and name not in self._dropped:
            self._set_weight(self._columns[name], is_counted=False)
            self._reasons["weight"] = (
                "lines begin with LABEL:WEIGHT" if name == WEIGHT else "from the .weight file"
            )
            return

        candidates = [
            column
            for column in self._columns.values()
            if has_count_name(column)
            and has_count_values(column)
            and column.name not in {self._label.column.name, *self._kept, *self._dropped}
            and not self._options.online
        ]
        for column in candidates:
            if self._counts_examples(column, candidates):
                self._set_weight(column, is_counted=True)
                return

        self._notes += [
            Note(
                NoteKind.GUESS,
                f"if each row stands for as many examples as {column.name} says, give --weight {column.name}",
                column.name,
            )
            for column in candidates
        ]

    def _counts_examples(self, column: ColumnProfile, candidates: Sequence[ColumnProfile]) -> bool:
        """Return whether the rows show that a column counts examples. No candidate for the weight is a feature here."""
        features = [
            other
            for other in self._columns.values()
            if other not in (self._label.column, *candidates)
            and not exclude_if_useless(other, is_complete=self._sample.is_complete)
        ]
        return counts_examples(column, self._label, features)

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
        """Return the job's features, and record the excluded columns. Raises InitError."""
        label = self._label
        kept = {*self._kinds, *self._kept}
        if self._options.item is not None and not label.explode:
            kept.add(self._find_column(self._options.item, "--item"))
        if label.column.name in kept:
            raise InitError(f"{label.column.name} is the label, so it cannot be a feature")

        features, missing_markers = self._column_features(time, kept)
        features = self._relate_lists(features, kept)
        if all(map(self._is_empty_list, features)):
            excluded = (f"{entry.column}: {entry.reason}" for entry in self._excluded)
            reasons = "".join(f"; {reason}" for reason in limit_reasons(excluded))
            raise InitError(f"no column is usable as a feature{reasons}. Give --keep COLUMN")

        self._set_missing(missing_markers)

        if time is not None:
            cyclic = time_of_week_features(time, label.target)
            features += [
                feature for feature in cyclic if feature.entry["name"] not in self._columns
            ]
        if intercept := intercept_feature([feature.entry for feature in features]):
            features.append(Feature(intercept, "a constant ID, which per-example training needs"))
        return features

    def _column_features(
        self, time: TimeColumn | None, kept: set[str]
    ) -> tuple[list[Feature], set[str]]:
        """Return the features of all usable columns, and the strings that mark their missing numbers."""
        label = self._label
        # This maps each list of a slate to the column that `explode` makes of it.
        exploded = {source: name for name, source in label.explode.get("columns", {}).items()}
        shown_items = next(iter(exploded), None)
        used = {label.column.name, self._sections.get("weight", {}).get("column")}
        if time is not None:
            used.add(time.column.name)

        features = []
        missing_markers: set[str] = set()
        # The user comes first, because statistics take the first context feature for the user.
        for column in sorted(self._columns.values(), key=lambda c: not c.has_name_in(USER_WORDS)):
            name = column.name
            if name == shown_items:
                entry = {"name": exploded[name], "kind": "categorical"}
                features.append(Feature(entry, f"each item of {name}"))
            elif name in used and name not in kept:
                continue
            elif name in self._dropped:
                self._excluded.append(ExcludedColumn(name, Exclusion.DROPPED, "as given"))
            elif name not in kept and (excluded := self._check_column(column, time)):
                self._excluded.append(excluded)
            elif name not in self._kinds and self._has_label_as_marker(column):
                entry = infer_feature(column, "categorical").entry
                features.append(Feature(entry, "its marker of a missing number is also a label"))
            elif name in exploded:
                features.append(list_item_feature(name, column))
            else:
                features += self._plain_features(column)
                if features[-1].entry["kind"] == "numeric":
                    missing_markers.update(column.missing_markers)
        return features, missing_markers

    def _has_label_as_marker(self, column: ColumnProfile) -> bool:
        """Return whether listing a numeric column's markers under `missing` would erase a class of labels."""
        labels = self._label.column
        if column.numbers is None or labels.numbers is not None:
            return False
        return any(marker in labels.values for marker in column.missing_markers)

    def _plain_features(self, column: ColumnProfile) -> list[Feature]:
        if column.name in self._kinds:
            return [infer_feature(column, self._kinds[column.name])]
        if column.name == self._options.item:
            return [infer_feature(column, "categorical")]
        return infer_features(column, self._columns, self._label.target)

    def _relate_lists(self, features: list[Feature], kept: set[str]) -> list[Feature]:
        """Turn lists into histories or weights, and exclude the lists of floats that fit no role."""
        features = list(infer_sequences(features, self._columns, self._kinds, self._label))
        attach_weights(features, self._columns, self._kinds)

        lists = [feature for feature in features if feature.entry["kind"] in LISTS]
        for feature in lists:
            if feature.column not in kept and self._columns[feature.column].has_ragged_floats:
                features.remove(feature)
                self._excluded.append(
                    ExcludedColumn(feature.column, Exclusion.UNREADABLE, _NO_OWNER)
                )
        return features

    def _check_column(
        self, column: ColumnProfile, time: TimeColumn | None
    ) -> ExcludedColumn | None:
        """Return why a column is left out, or None. Also record a slate's ID, and note a possible leak."""
        name = column.name
        if self._is_overwritten_by_explode(name):
            reason = "explode uses this name for the shown item"
            return ExcludedColumn(name, Exclusion.RESERVED_NAME, reason)

        useless = None
        if not column.has_weight_maps:
            useless = exclude_if_useless(column, is_complete=self._sample.is_complete)

        # A row ID may follow the label too, but "row ID" is the better explanation. So a useless column is tested
        # for a leak only if some of its values are missing.
        may_leak = useless is None or not column.present.all()
        leak = self._find_leak(column) if may_leak else None
        if leak is not None and leak.is_certain:
            return ExcludedColumn(name, Exclusion.LEAK, leak.reason)

        if excluded := self._exclude_if_time(column, time):
            return excluded
        if useless is not None:
            return useless

        if self._identifies_slate(column):
            self._group_metrics_by(name)
            return ExcludedColumn(name, Exclusion.SLATE_ID, "it identifies a slate")

        if leak is not None:
            self._notes.append(leak.to_note(name, advises_drop=True))
        return None

    def _is_overwritten_by_explode(self, name: str) -> bool:
        """Return whether `explode` gives this name to the elements of another column."""
        list_by_new_column = self._label.explode.get("columns", {})
        return name in list_by_new_column and list_by_new_column[name] != name

    def _find_leak(self, column: ColumnProfile) -> Leak | None:
        leak = detect_leak(column, self._label)
        is_prepared = self._sample.source["format"] in PREPARED_FORMATS
        if leak is None or not is_prepared:
            return leak
        # A prepared one-hot feature often occurs in one class only, so only a copy of the label is a leak there.
        return leak if copies_label(column, self._label) else None

    def _exclude_if_time(
        self, column: ColumnProfile, event_time: TimeColumn | None
    ) -> ExcludedColumn | None:
        """Return the exclusion of a column of varying times, or None for any other column."""
        times = self._times.get(column.name)
        if times is None or len(column.values) <= 1:
            return None

        if event_time is not None:
            is_valid = times.us >= 0
            later_share = (times.us > event_time.us)[is_valid].mean()
            if later_share > _LATER_SHARE:
                return ExcludedColumn(column.name, Exclusion.LEAK, "it is a time after the event")
        return ExcludedColumn(column.name, Exclusion.TIME, "it is a time, but not the event time")

    def _group_metrics_by(self, slate_id: str) -> None:
        """Let the metrics group examples by this column, unless an earlier column or `explode` forms the slates."""
        has_ranking_label = self._label.is_binary or slate_id == "qid"
        if has_ranking_label and not self._label.explode:
            self._train.setdefault("metrics", {}).setdefault("impression", slate_id)

    def _identifies_slate(self, column: ColumnProfile) -> bool:
        if column.name == "qid" or (column.has_name_in(_SLATES) and column.words[-1] == "id"):
            return True
        # An aggregated log also has one positive row for each value.
        may_be_aggregated = "weight" in self._sections
        has_slate_id = "impression" in self._train.get("metrics", ())
        if may_be_aggregated or has_slate_id:
            return False
        return has_one_choice_per_value(column, self._label)

    def _add_model(self, features: Sequence[Feature], *, is_timed: bool) -> None:
        features = [feature for feature in features if not self._is_empty_list(feature)]
        dense = sum(feature.entry["kind"] in ("numeric", "vector", "text") for feature in features)
        is_large = self._sample.records.num_rows >= _ENOUGH_FOR_LAYERS
        loss = LOSSES.get((self._label.section or {}).get("loss", ""), LOGISTIC)
        has_numeric_label = loss.of_numbers
        if self._label.explode and is_timed and is_large:
            self._sections["statistics"] = "auto"
            self._reasons["statistics"] = "recent views and clicks help to rank a slate"
            kind = "deepfm"
            reason = "hidden layers combine statistics"
        elif has_numeric_label:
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

    def _is_empty_list(self, feature: Feature) -> bool:
        """Return whether a feature only waits for the indices that the sample lacks."""
        column = self._columns.get(feature.column)
        return column is not None and column.is_open_list and not any(column.lists)

    def _find_item_column(self, features: Sequence[Feature]) -> str | None:
        if self._label.explode:
            return str(next(iter(self._label.explode["columns"])))
        if self._options.item is not None:
            return self._find_column(self._options.item, "--item")
        names = [
            feature.entry["name"] for feature in features if feature.entry["kind"] == "categorical"
        ]
        columns = filter(None, map(self._columns.get, names))
        return next((column.name for column in columns if column.has_name_in(ITEM_WORDS)), None)
