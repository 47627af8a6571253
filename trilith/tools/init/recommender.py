"""Draft a recommender for a log of positive events: its user, item, attributes, weights and repeats.

A column's profile has its distinct `values`, their `counts`, and the `words` of its name. For each record, it has
`present`, `codes` (the index in `values`, or -1 if missing) and `numbers` (None unless the column is numeric).

The base class collects the job's `_sections` and their comments (`_reasons`). `_columns` has the profiles by name, and
`_times` those that parse as times. `_kept`, `_dropped` and `_kinds` have the columns of --keep, --drop and --kind.

In the methods, `used` lists the columns that have a role already. `visitors` has a code for each record's user or
guest, or -1 if it has neither, in which case the record only updates its item.
"""

from __future__ import annotations

from shlex import quote
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.job.data_notes.ids import find_placeholders
from trilith.job.data_notes.note import Note, NoteKind
from trilith.model.columns.arrow import take_rows
from trilith.model.columns.numbers import parse_numbers
from trilith.tools.init.attributes import infer_attribute, is_negated_flag
from trilith.tools.init.columns import (
    ColumnProfile,
    find_column,
    word_set,
)
from trilith.tools.init.drafter import NOTABLE_SHARE, RECOMMENDER, Drafter
from trilith.tools.init.errors import InitError, NoIdsError
from trilith.tools.init.event_time import DAY_US
from trilith.tools.init.event_weights import (
    EVENT_WORDS,
    MOST_EVENT_TYPES,
    default_event_weight,
    has_event_types,
)
from trilith.tools.init.exclusions import ExcludedColumn, Exclusion
from trilith.tools.init.features import (
    Feature,
    exclude_if_useless,
)
from trilith.tools.init.label import may_be_rating
from trilith.tools.init.log_attributes import exclude_unless_attribute
from trilith.tools.init.roles import ROLES, best_column_by_name, id_feature, may_be_id

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.base.arrays import I64
    from trilith.tools.init.drafter import Draft
    from trilith.tools.init.event_time import TimeColumn

_GUEST_WORDS = word_set("anonymous anonymousid anon guest cookie pseudo visitor")
_SESSION_WORDS = word_set("session sessionid sid visit")
# Users come back to items if at least this share of events is a return.
_RETURNS = 0.03
# Only this many strings of a numeric column become markers of missing values, so that the job file stays short.
_MOST_MISSING_MARKERS = 20


class RecommenderDrafter(Drafter):
    """Drafts a job of the model kind `recommender`."""

    # The strings, such as NA, that stand for a missing user.
    _placeholders: frozenset[str] = frozenset()

    def build_draft(self, *, are_named: bool) -> Draft:
        """Return the draft. Raises NoIdsError or InitError. `are_named` is false for columns such as c1."""
        self._check_options()
        user, item = self._find_user_and_item(are_named=are_named)
        user = self._without_placeholders(user, item)

        for column in self._columns.values():
            if column in (user, item) or (len(column.values) == 1 and self._sample.is_complete):
                self._times.pop(column.name, None)
        time = self._select_event_time()
        if time is None:
            self._order_without_times()

        features = [id_feature(user, "user"), id_feature(item, "item")]
        model: dict[str, Any] = {"kind": RECOMMENDER}
        model |= {"user": features[0].entry["name"], "item": features[1].entry["name"]}
        used = [user, item]
        if time is not None:
            used.append(time.column)

        visitors = user.codes
        if (guest := self._find_guest_column(user, used)) is not None:
            features.append(id_feature(guest, "guest"))
            model["guest"] = features[-1].entry["name"]
            guest_codes = guest.codes + len(user.codes)  # beyond the codes of all users
            visitors = np.where(guest.present & ~user.present, guest_codes, user.codes)
            used.append(guest)

        event = self._event_column(item, used)
        model["repeats"] = self._infer_allow_repeats(user, item, time, event)
        if event is not None:
            model |= {"event": event.name, "weights": self._infer_event_weights(event, user)}
            used.append(event)

        features += self._infer_attributes(visitors, item, model["item"], used)
        if time is not None and not (time.valid_times_us % DAY_US).any():
            self._reasons["event_time"] += "; dates without a time of day"
        self._note_unused_rating()
        self._note_refunds(used)
        self._set_max_unusable(1 - item.present.mean(), "item")
        anonymous = np.mean(visitors < 0)
        if anonymous > NOTABLE_SHARE:
            self._notes.append(
                Note(
                    NoteKind.GUESS,
                    f"{anonymous:.0%} of records have no {user.name}, and only update the item's "
                    "attributes; if another column identifies their order or visitor, give it as --guest",
                    user.name,
                )
            )

        self._sections["model"] = model
        is_given = self._options.wants_recommender
        self._reasons["model"] = "as given" if is_given else "the log has no label"
        return self._build_draft(time, features, label=None, item=item.name)

    def _without_placeholders(self, user: ColumnProfile, item: ColumnProfile) -> ColumnProfile:
        """Return the column to use as the user, given that it may have placeholders for unknown users.

        Placeholders such as NA become missing values. Numbers such as 0 cannot, so a column of guests or sessions then
        replaces the user, if there is one and the options name neither role.
        """
        markers = {*find_placeholders(pa.array(user.values), user.counts, suspects_dominant=False)}
        if not markers or len(markers) == len(user.values):
            return user

        ids = pa.array([None if value in markers else value for value in user.values])
        known = ColumnProfile(user.name, take_rows(ids, user.codes))
        # `missing` applies to every column, so a marker such as 0 would also erase items and prices.
        if np.isfinite(parse_numbers(pa.array([*markers])).values).any():
            if self._options.user or self._options.guest:
                return user
            return self._find_guest_column(known, [user, item]) or user

        self._placeholders = frozenset(markers)
        self._columns = {**self._columns, user.name: known}
        return known

    def _order_without_times(self) -> None:
        self._sections["event_time"] = {"records_per_s": 1}
        self._sections["source"]["shuffle"] = self._options.time != "none"
        self._reasons["event_time"] = (
            "none; records are read in file order, a second apart"
            if self._options.time == "none"
            else "none, so records are shuffled; if they are in time order, give --time none"
        )

    def _check_options(self) -> None:
        if self._options.wants_label:
            raise InitError(
                "a recommender has no label: leave out either --label, --positive-if, --loss and other "
                "kinds of --model, or --model recommender, --user, --guest, --event, --weight and --repeats"
            )
        if self._options.weight is not None:
            raise InitError(
                "a recommender weights its events by type, so write --weight TYPE=NUMBER, such as "
                "purchase=5; a column of weights needs a --label"
            )

    def _find_user_and_item(self, *, are_named: bool) -> tuple[ColumnProfile, ColumnProfile]:
        """Assign the two roles by the options, then by the columns' names, and then by their order."""
        by_role = self._roles_from_options()
        candidates = [
            column for column in self._unused_columns(by_role.values()) if may_be_id(column)
        ]

        # ROLES has the sets of words that name the "user" and the "item". Their initials count if both are columns.
        has_initials = self._columns.keys() >= {"u", "i"}
        for role, groups in ROLES.items():
            initial = role[0]
            names = [*groups, word_set(initial)] if has_initials else groups
            if role not in by_role and (best := best_column_by_name(candidates, names)):
                by_role[role] = best
                candidates.remove(best)

        open_roles = [role for role in ROLES if role not in by_role]
        if open_roles:
            by_role |= self._guess_roles(open_roles, candidates, are_named=are_named)
            self._reject_basket_format(by_role["user"], by_role["item"])
            guesses = " and ".join(f"{by_role[role].name} is the {role}" for role in open_roles)
            text = f"the names give no hint, so {guesses}; if not, give --user and --item"
            self._notes.append(Note(NoteKind.GUESS, text))
        return by_role["user"], by_role["item"]

    def _roles_from_options(self) -> dict[str, ColumnProfile]:
        names = {"user": self._options.user, "item": self._options.item}
        by_role = {
            role: find_column(self._columns, name, f"--{role}")
            for role, name in names.items()
            if name is not None
        }
        if len(by_role) == 2 and by_role["user"] is by_role["item"]:
            raise InitError("--user and --item must be different columns")
        for role, column in by_role.items():
            if column.is_typed_list or column.is_nested or not column.values:
                raise InitError(f"--{role}: {column.name} must hold one ID in each record")
        return by_role

    def _guess_roles(
        self, roles: Sequence[str], candidates: Sequence[ColumnProfile], *, are_named: bool
    ) -> dict[str, ColumnProfile]:
        """Assign roles in order to the columns of recurring IDs. Raises NoIdsError unless there is one for each."""
        recurring = [
            column
            for column in candidates
            if column.name not in self._times and 2 < len(column.values) < column.present.sum()
        ]

        # Without a header, the first columns are the IDs if they also have the most values.
        first = recurring[: len(roles)]
        largest = sorted(recurring, key=lambda column: -len(column.values))[: len(roles)]
        if not are_named and set(first) == set(largest):
            recurring = first

        may_guess = self._options.wants_recommender or not are_named
        if not may_guess or len(recurring) != len(roles):
            raise NoIdsError(
                f"no column looks like the {' or the '.join(roles)}; give "
                f"{' and '.join(f'--{role}' for role in roles)}. The columns are {', '.join(self._columns)}"
            )
        return dict(zip(roles, recurring, strict=True))

    def _reject_basket_format(self, user: ColumnProfile, item: ColumnProfile) -> None:
        """Raise InitError if two guessed columns may be the first items of baskets.

        Baskets show as strings that occur in both columns, or as notes of the sample, which reports invalid lines.
        """
        shared = len({*user.values} & {*item.values}) if user.numbers is None else 0
        if self._sample.notes or shared > len(item.values) / 2:
            why = "; ".join(self._sample.notes) or f"{user.name} and {item.name} share their values"
            raise InitError(
                f"cannot tell the user and the item ({why}). If each line is a basket, rewrite the file "
                "with a basket ID and one item on each line; otherwise, give --user and --item"
            )

    def _note_unused_rating(self) -> None:
        """Note an unused column of ratings, unless the user has asked for a recommender."""
        if self._options.wants_recommender:
            return

        unused = {entry.column for entry in self._excluded} - self._dropped
        for name, column in self._columns.items():
            if name in unused and may_be_rating(column):
                text = (
                    f"{name} may be a label, but this job counts every record as a positive event; "
                    f"to predict it, give --label {quote(name)}"
                )
                self._notes.append(Note(NoteKind.GUESS, text, name))
                return

    def _note_refunds(self, used: Sequence[ColumnProfile]) -> None:
        """Note the columns whose few negative numbers may be refunds."""
        for column in self._unused_columns(used):
            count = 0 if column.numbers is None else (column.numbers < 0).sum()
            if 0 < count < len(column.codes) / 2:
                self._notes.append(
                    Note(
                        NoteKind.GUESS,
                        f"{column.name} is negative in {count:,} sampled records; if they are refunds, remove "
                        "them or give them a type of weight 0 (--event, --weight), or they count as purchases",
                        column.name,
                    )
                )

    def _find_guest_column(
        self, user: ColumnProfile, used: Sequence[ColumnProfile]
    ) -> ColumnProfile | None:
        """Return the column that identifies a visitor in the records without a user, if there is one."""
        if (name := self._options.guest) is not None:
            return self._given_column(name, "--guest", used)
        ids = filter(may_be_id, self._unused_columns(used))
        candidates = [
            column for column in ids if (column.present & ~user.present).mean() > NOTABLE_SHARE
        ]
        return best_column_by_name(candidates, [_GUEST_WORDS, _SESSION_WORDS])

    def _given_column(self, name: str, option: str, used: Sequence[ColumnProfile]) -> ColumnProfile:
        if (column := find_column(self._columns, name, option)) in used:
            raise InitError(f"{option}: {name} has another role; name a column of its own")
        return column

    def _unused_columns(self, used: Collection[ColumnProfile]) -> list[ColumnProfile]:
        """Return the columns that are neither used nor dropped."""
        return [
            column
            for column in self._columns.values()
            if column not in used and column.name not in self._dropped
        ]

    def _infer_allow_repeats(
        self,
        user: ColumnProfile,
        item: ColumnProfile,
        time: TimeColumn | None,
        event: ColumnProfile | None,
    ) -> bool:
        """Return whether a user may be recommended an item again, which is so if users return to items."""
        if self._options.repeats is not None:
            self._reasons["model.repeats"] = "as given"
            return self._options.repeats

        # Sort the events by user and time, and number their (user, item) pairs.
        rows = np.flatnonzero(user.present & item.present)
        order = rows if time is None else time.us[rows]
        rows = rows[np.lexsort((order, user.codes[rows]))]
        pairs = user.codes[rows] * len(item.values) + item.codes[rows]

        # A reload or a purchase after a view is not a return to the item. So an event starts a new visit only if the
        # user's previous event had another item, or was at least a day earlier.
        is_new_visit = np.diff(pairs, prepend=-1) != 0
        if time is not None:
            is_new_visit[1:] |= np.diff(time.us[rows]) >= DAY_US
        keys = pairs
        if event is not None:
            keys = pairs * (len(event.values) + 1) + event.codes[rows]  # one more for the code -1
        visits = keys[is_new_visit]

        # Every visit after the first with the same user, item and event type is a return.
        share = 1 - len(np.unique(visits)) / len(visits) if len(visits) else 0.0
        self._reasons["model.repeats"] = (
            f"{share:.1%} of events return to an item that the user had"
        )
        return share >= _RETURNS

    def _event_column(
        self, item: ColumnProfile, used: Sequence[ColumnProfile]
    ) -> ColumnProfile | None:
        """Return the column with the type of each event, as given or inferred, or None. `--event none` gives None."""
        name = self._options.event
        if name is not None and (name != "none" or name in self._columns):
            column = self._given_column(name, "--event", used)
            if not 0 < len(column.values) <= MOST_EVENT_TYPES:
                raise InitError(
                    f"--event: {name} must have 1 to {MOST_EVENT_TYPES} types, such as view"
                )
            return column

        unused = self._unused_columns(used) if name is None else []
        candidates = [
            column for column in unused if has_event_types(column, item, self._options.weights)
        ]
        if not candidates and self._options.weights:
            raise InitError("--weight needs the column with the type of each event; give --event")
        return max(
            candidates, key=lambda column: column.name_has_any_word(EVENT_WORDS), default=None
        )

    def _infer_event_weights(self, event: ColumnProfile, user: ColumnProfile) -> dict[str, float]:
        overrides = self._options.weights
        types = [event.values[code] for code in np.argsort(-event.counts, kind="stable")]
        defaults = {kind: default_event_weight(kind) for kind in types}
        weights = {kind: default.weight for kind, default in defaults.items()} | {**overrides}
        if max(weights[kind] for kind in types) <= 0:
            raise InitError(f"no type of {event.name} exceeds the weight 0; give --weight TYPE=1")

        guessed = [
            kind for kind in types if kind not in overrides and not defaults[kind].is_understood
        ]
        for weight in (1, 0):
            if unknown := [kind for kind in guessed if weights[kind] == weight]:
                self._notes.append(
                    Note(
                        NoteKind.GUESS,
                        f"these unknown types of events got the weight {weight}: {', '.join(unknown)}; give "
                        "--weight TYPE=NUMBER, with 0 to ignore a type or -1 to hide its item from the user",
                        event.name,
                    )
                )
        if absent := [kind for kind in overrides if kind not in types]:
            self._notes.append(
                Note(
                    NoteKind.GUESS,
                    f"no sampled record has {event.name} {' or '.join(absent)}",
                    event.name,
                )
            )

        self._set_max_unusable(float((user.present & ~event.present).mean()), "event type")
        self._reasons["model.weights"] = f"by {event.name}; other types are skipped"
        return weights

    def _infer_attributes(
        self, visitors: I64, item: ColumnProfile, of: str, used: Sequence[ColumnProfile]
    ) -> list[Feature]:
        """Return the attributes of the item's feature `of`, and record why the other columns are left out."""
        features = []
        missing_markers: set[str] = set()
        stock = self._stock_column(used)
        for name, column in self._columns.items():
            if column in used:
                self._note_ignored_kind(name)
                continue
            is_kept = name in self._kept or column is stock
            if name in self._dropped:
                self._excluded.append(ExcludedColumn(name, Exclusion.DROPPED, "as given"))
                continue
            if not is_kept and (excluded := self._check_column(column, visitors, item)):
                self._excluded.append(excluded)
                continue

            feature = self._attribute(column, item, self._kinds.get(name))
            if column is stock:
                feature = self._add_stock(column, of)
            entry = feature.entry | {"attribute_of": of}
            is_text = entry.get("separator") == " "
            has_names = entry["kind"] in ("categorical", "multi_valued") and not is_text
            if has_names and self._options.online:
                entry["keep_names"] = True
            features.append(Feature(entry, "as given" if name in self._kept else feature.reason))

            if entry["kind"] == "numeric":
                missing_markers.update(column.missing_markers)
                is_log = visitors.max() >= 0  # a catalog has no visitors
                if is_log and "date_format" not in entry:
                    # Otherwise, a price such as "on request" would make the whole event invalid.
                    missing_markers.update(_non_numbers(column))

        self._set_missing(missing_markers | self._placeholders)
        if self._placeholders:
            self._reasons["missing"] = (
                f"no user is called {' or '.join(sorted(self._placeholders))}"
            )
        return features

    def _note_ignored_kind(self, name: str) -> None:
        """Add a note if the role of a column, such as the item, overrides its --kind option."""
        kind = self._kinds.get(name)
        holds_ids = name not in self._times
        if kind is not None and not (holds_ids and kind == "categorical"):
            text = f"{name} has a role in the recommender, such as the item or the time, so it cannot have the kind {kind}; remove its --kind option"
            self._notes.append(Note(NoteKind.IGNORED_KIND, text, name))

    def _add_stock(self, column: ColumnProfile, of: str) -> Feature:
        """Let a column decide which items are available, and return its feature."""
        is_count = column.numbers is not None and not column.values[0].isalpha()
        kind = self._kinds.get(column.name, "numeric" if is_count else "categorical")
        entry = infer_attribute(column, kind).entry
        recommend = {"item": of, "available": entry["name"], "unavailable": "auto"}
        self._sections["serve"] = {"recommend": recommend}
        return Feature(entry, "withdraws the item while it is 0, false or sold out")

    def _stock_column(self, used: Sequence[ColumnProfile]) -> ColumnProfile | None:
        """Return the column for serve.recommend.available. A log's stock is outdated, so it must be given."""
        name = self._options.available
        if name is None or name == "none":
            return None
        column = self._given_column(name, "--available", used)
        if column.name in self._dropped:
            raise InitError(f"--available: {name} is dropped; name another column")
        if is_negated_flag(column):
            raise InitError(
                f"--available: {name} would withdraw the items for which it is false; name a column "
                f"that is true for available items, or filter by {name} in requests"
            )
        return column

    def _attribute(self, column: ColumnProfile, item: ColumnProfile, kind: str | None) -> Feature:
        """Return a column's feature. Only the override for catalogs needs `item`."""
        del item
        return infer_attribute(column, kind)

    def _check_column(
        self, column: ColumnProfile, visitors: I64, item: ColumnProfile
    ) -> ExcludedColumn | None:
        """Return why a column is not an attribute of the item, or None if it is one."""
        if useless := exclude_if_useless(column, is_complete=self._sample.is_complete):
            return useless
        return exclude_unless_attribute(column, item, visitors, self._times.get(column.name))


def _non_numbers(column: ColumnProfile) -> list[str]:
    """Return the first distinct values that are not numbers."""
    numbers = parse_numbers(pa.array(column.values, pa.string())).values
    codes = np.flatnonzero(np.isnan(numbers))[:_MOST_MISSING_MARKERS]
    return [column.values[code] for code in codes]
