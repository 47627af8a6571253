"""Draft a recommender for a log of positive events: its user, item, attributes, weights and repeats."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.job.data_notes.ids import find_placeholders
from trilith.job.data_notes.label_leakage import normalized_ranks
from trilith.model.columns.arrow import take_rows
from trilith.model.columns.numbers import parse_numbers
from trilith.tools.init.attributes import GROUPS, date_formats, infer_attribute, is_negated_flag
from trilith.tools.init.columns import (
    ID_WORDS,
    ITEM_WORDS,
    USER_WORDS,
    ColumnProfile,
    effect_size,
    find_column,
    word_set,
)
from trilith.tools.init.drafter import RECOMMENDER, Drafter, ExcludedColumn
from trilith.tools.init.errors import InitError, NoIdsError
from trilith.tools.init.event_time import DAY_US, time_problem
from trilith.tools.init.features import Feature, infer_feature, uselessness_reason
from trilith.tools.init.lists import HISTORIES

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.base.arrays import I64
    from trilith.tools.init.drafter import Draft
    from trilith.tools.init.event_time import TimeColumn

# The words that name each role, from the most to the least certain.
ROLES = {
    "user": (
        USER_WORDS | word_set("customerid cust buyer listener player subscriber student person"),
        word_set("profile household email cookie anonymous distinct"),
        word_set(
            "session sessionid sid visit basket cart order invoice receipt bill transaction playlist"
        ),
    ),
    "item": (
        ITEM_WORDS
        | word_set(
            "productid stock isbn game episode story course job business stockcode lineitem anime show"
        ),
        word_set("artist album app hotel venue restaurant place page url document doc title"),
    ),
}
_GUEST_WORDS = word_set("anonymous anonymousid anon guest cookie pseudo visitor")
_SESSION_WORDS = word_set("session sessionid sid visit")
ID_ENDINGS = ID_WORDS | word_set("no nr number idx")
_NAME_ENDINGS = word_set("name title description url session")
# These words do not change what a column identifies, unlike "group" in user_group_id.
_QUALIFIERS = word_set("unique hashed external internal global ref")
_EVENT_WORDS = word_set("event action behavior behaviour interaction activity")
# The first group with a word of an event type gives its weight. Words also match with the endings of _ENDING.
_WEIGHTS = (
    (0, word_set("remove delete undo unlike skip return refund cancel cancellation fail")),
    (-1, word_set("dislike dismiss hide hidden downvote thumbsdown notinterested")),
    (0, word_set("not impression shown update catalog")),
    (1, word_set("view pageview pv click detail open play read watch")),
    (3, word_set("cart addtocart added basket wishlist fav favorite like save share checkout")),
    (5, word_set("purchase buy bought order transaction booking download")),
)
_ENDING = "(s|d|[lp]?ed)?"
# The words that do not change the meaning of a purchase, unlike those in "order declined" or "cart abandoned".
_NEUTRAL = ITEM_WORDS | _EVENT_WORDS | word_set("add to begin start complete place create paid")
_TIME_OF_DAY = re.compile(r"\s*\d\d?:\d\d(:[\d.]+)?\s*([AaPp][Mm])?")
NOT_OF_ITEM = "it does not describe the item"
_MOST_TYPES = 200
# Users come back to items if at least this share of events is a return.
_RETURNS = 0.03


class RecommenderDrafter(Drafter):
    """Drafts a job of the model kind `recommender`."""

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
        used = [user, item, *([] if time is None else [time.column])]
        visitors = user.codes
        if (guest := self._find_guest_column(user, used)) is not None:
            features.append(id_feature(guest, "guest"))
            model["guest"] = features[-1].entry["name"]
            visitors = np.where(
                guest.present & ~user.present, guest.codes + len(visitors), visitors
            )
            used.append(guest)
        event = self._event_column(item, used)
        model["repeats"] = self._infer_allow_repeats(user, item, time, event)
        if event is not None:
            model |= {"event": event.name, "weights": self._infer_event_weights(event, user)}
            used.append(event)
        features += self._infer_attributes(visitors, item, model["item"], used)
        self._add_caveats(time, used)
        self._set_max_unusable(1 - item.present.mean(), "item")
        if (anonymous := np.mean(visitors < 0)) > 0.01:
            self._notes.append(
                f"{anonymous:.0%} of records have no {user.name}, and only update the item's "
                "attributes; if another column identifies their order or visitor, give it as --guest"
            )
        self._sections["model"] = model
        is_given = self._options.wants_recommender
        self._reasons["model"] = "as given" if is_given else "the log has no label"
        return self._build_draft(time, features, label=None, item=item.name)

    def _without_placeholders(self, user: ColumnProfile, item: ColumnProfile) -> ColumnProfile:
        """Return the user's column with placeholders such as NA as missing values, or else the session's."""
        markers = {*find_placeholders(pa.array(user.values), user.counts, is_owner=False)}
        if not markers or len(markers) == len(user.values):
            return user
        ids = pa.array([None if value in markers else value for value in user.values])
        known = ColumnProfile(user.name, take_rows(ids, user.codes))
        # `missing` applies to every column, so a marker such as 0 would also erase items and prices.
        if np.isfinite(parse_numbers(pa.array([*markers])).values).any():
            is_given = self._options.user or self._options.guest
            return user if is_given else self._find_guest_column(known, [user, item]) or user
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
        given = {"user": self._options.user, "item": self._options.item}
        found = {
            role: find_column(self._columns, name, f"--{role}")
            for role, name in given.items()
            if name is not None
        }
        if len(found) == 2 and found["user"] is found["item"]:
            raise InitError("--user and --item must be different columns")
        for role, column in found.items():
            if column.is_typed_list or column.is_nested or not column.values:
                raise InitError(f"--{role}: {column.name} must hold one ID in each record")
        free = [column for column in self._unused_columns(found.values()) if may_be_id(column)]
        has_initials = self._columns.keys() >= {"u", "i"}
        for role, groups in ROLES.items():
            names = [*groups, word_set(role[0])] if has_initials else groups
            if role not in found and (best := best_column_by_name(free, names)):
                found[role] = best
                free.remove(best)
        missing = [role for role in ROLES if role not in found]
        free = [
            column
            for column in free
            if column.name not in self._times and 2 < len(column.values) < column.present.sum()
        ]
        largest = sorted(free, key=lambda column: -len(column.values))[: len(missing)]
        if not are_named and all(column in largest for column in free[: len(missing)]):
            free = free[: len(missing)]
        may_guess = self._options.wants_recommender or not are_named
        if missing and may_guess and len(free) == len(missing):
            found |= dict(zip(missing, free, strict=True))
            self._reject_basket_format(found["user"], found["item"])
            guesses = " and ".join(f"{found[role].name} is the {role}" for role in missing)
            self._notes.append(
                f"the names give no hint, so {guesses}; if not, give --user and --item"
            )
        elif missing:
            raise NoIdsError(
                f"no column looks like the {' or the '.join(missing)}; give "
                f"{' and '.join(f'--{role}' for role in missing)}. The columns are {', '.join(self._columns)}"
            )
        return found["user"], found["item"]

    def _reject_basket_format(self, user: ColumnProfile, item: ColumnProfile) -> None:
        """Raise InitError if two guessed columns may be the first items of baskets."""
        shared = len({*user.values} & {*item.values}) if user.numbers is None else 0
        if self._sample.notes or shared > len(item.values) / 2:
            why = "; ".join(self._sample.notes) or f"{user.name} and {item.name} share their values"
            raise InitError(
                f"cannot tell the user and the item ({why}). If each line is a basket, rewrite the file "
                "with a basket ID and one item on each line; otherwise, give --user and --item"
            )

    def _add_caveats(self, time: TimeColumn | None, used: Sequence[ColumnProfile]) -> None:
        if time is not None and not (time.valid_times_us % DAY_US).any():
            self._notes.append(
                f"{time.column.name} has no time of day, so the events of one day have no order; to use "
                "the order of the file, give --time none"
            )
        for column in self._unused_columns(used):
            count = 0 if column.numbers is None else (column.numbers < 0).sum()
            if 0 < count < len(column.codes) / 2:
                self._notes.append(
                    f"{column.name} is negative in {count:,} sampled records; if they are refunds, remove "
                    "them or give them a type of weight 0 (--event, --weight), or they count as purchases"
                )

    def _find_guest_column(
        self, user: ColumnProfile, used: Sequence[ColumnProfile]
    ) -> ColumnProfile | None:
        """Return the column that identifies a visitor in the records without a user, if there is one."""
        if (name := self._options.guest) is not None:
            return self._given_column(name, "--guest", used)
        ids = filter(may_be_id, self._unused_columns(used))
        free = [column for column in ids if (column.present & ~user.present).mean() > 0.01]
        return best_column_by_name(free, [_GUEST_WORDS, _SESSION_WORDS])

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
        if self._options.repeats is not None:
            self._reasons["model.repeats"] = "as given"
            return self._options.repeats
        rows = np.flatnonzero(user.present & item.present)
        rows = rows[np.lexsort((rows if time is None else time.us[rows], user.codes[rows]))]
        pairs = user.codes[rows] * len(item.values) + item.codes[rows]
        # A reload or a purchase after a view is not a return to the item.
        is_other = np.diff(pairs, prepend=-1) != 0
        if time is not None:
            is_other[1:] |= np.diff(time.us[rows]) >= DAY_US
        if event is not None:
            pairs = pairs * (len(event.values) + 1) + event.codes[rows]
        pairs = pairs[is_other]
        share = 1 - len(np.unique(pairs)) / len(pairs) if len(pairs) else 0.0
        self._reasons["model.repeats"] = (
            f"{share:.1%} of events return to an item that the user had"
        )
        return share >= _RETURNS

    def _event_column(
        self, item: ColumnProfile, used: Sequence[ColumnProfile]
    ) -> ColumnProfile | None:
        name = self._options.event
        if name is not None and (name != "none" or name in self._columns):
            column = self._given_column(name, "--event", used)
            if not 0 < len(column.values) <= _MOST_TYPES:
                raise InitError(f"--event: {name} must have 1 to {_MOST_TYPES} types, such as view")
            return column
        free = self._unused_columns(used) if name is None else []
        found = [column for column in free if self._has_event_types(column, item)]
        if not found and self._options.weights:
            raise InitError("--weight needs the column with the type of each event; give --event")
        return max(found, key=lambda column: column.name_has_any_word(_EVENT_WORDS), default=None)

    def _has_event_types(self, column: ColumnProfile, item: ColumnProfile) -> bool:
        if not 1 < len(column.values) <= _MOST_TYPES:
            return False
        is_named = column.name_has_any_word(_EVENT_WORDS)
        known = [
            _default_event_weight(value) != (1, False)
            or (is_named and value in self._options.weights)
            for value in column.values
        ]
        # Events without an item, such as logins, are skipped whatever their type.
        is_known = np.array(known)[column.codes[column.present & item.present]]
        return any(known) if is_named else bool(is_known.sum() > 0.8 * len(is_known))

    def _infer_event_weights(self, event: ColumnProfile, user: ColumnProfile) -> dict[str, float]:
        given = self._options.weights
        types = [event.values[at] for at in np.argsort(-event.counts, kind="stable")]
        usual = {kind: _default_event_weight(kind) for kind in types if kind not in given}
        weights = {kind: _default_event_weight(kind)[0] for kind in types} | {**given}
        if max(weights[kind] for kind in types) <= 0:
            raise InitError(f"no type of {event.name} exceeds the weight 0; give --weight TYPE=1")
        for weight in (1, 0):
            if unknown := [kind for kind in usual if usual[kind] == (weight, False)]:
                self._notes.append(
                    f"these unknown types of events got the weight {weight}: {', '.join(unknown)}; give "
                    "--weight TYPE=NUMBER, with 0 to ignore a type or -1 to hide its item from the user"
                )
        if absent := [kind for kind in given if kind not in types]:
            self._notes.append(f"no sampled record has {event.name} {' or '.join(absent)}")
        self._set_max_unusable(float((user.present & ~event.present).mean()), "event type")
        self._reasons["model.weights"] = f"by {event.name}; other types are skipped"
        return weights

    def _infer_attributes(
        self, visitors: I64, item: ColumnProfile, of: str, used: Sequence[ColumnProfile]
    ) -> list[Feature]:
        features = []
        blanks = set[str]()
        stock = self._stock_column(used)
        for name, column in self._columns.items():
            if column in used:
                continue
            is_kept = name in self._kept or column is stock
            reason = None if is_kept else self._exclusion_reason(column, visitors, item)
            if reason := "as given" if name in self._dropped else reason:
                self._excluded.append(ExcludedColumn(name, reason))
                continue
            feature = self._attribute(column, item, self._kinds.get(name))
            if column is stock:
                is_count = column.numbers is not None and not column.values[0].isalpha()
                kind = self._kinds.get(name, "numeric" if is_count else "categorical")
                feature = Feature(
                    infer_attribute(column, kind).entry,
                    "withdraws the item while it is 0, false or sold out",
                )
                recommend = {"item": of, "available": feature.entry["name"], "unavailable": "auto"}
                self._sections["serve"] = {"recommend": recommend}
            entry = feature.entry | {"attribute_of": of}
            has_names = (
                entry["kind"] in ("categorical", "multi_valued") and entry.get("separator") != " "
            )
            if has_names and self._options.online:
                entry["keep_names"] = True
            features.append(Feature(entry, "as given" if name in self._kept else feature.reason))
            blanks.update(column.missing_markers if entry["kind"] == "numeric" else ())
            if entry["kind"] == "numeric" and visitors.max() >= 0 and "date_format" not in entry:
                # In a log, a price such as "on request" would cost the event.
                numbers = parse_numbers(pa.array(column.values, pa.string())).values
                blanks.update(column.values[at] for at in np.flatnonzero(np.isnan(numbers))[:20])
        self._set_missing(blanks | self._placeholders)
        if self._placeholders:
            self._reasons["missing"] = (
                f"no user is called {' or '.join(sorted(self._placeholders))}"
            )
        return features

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
        del item
        return infer_attribute(column, kind)

    def _exclusion_reason(
        self, column: ColumnProfile, visitors: I64, item: ColumnProfile
    ) -> str | None:
        if useless := uselessness_reason(column, is_complete=self._sample.is_complete):
            return useless
        whole = _as_strings(column) if column.is_typed_list else column
        consistency, pairs = _per_item_consistency(whole, item, visitors)
        problem = time_problem(column, times := self._times.get(column.name), is_complete=False)
        if times and (consistency < 0.99 or len(date_formats(column)) > 1):
            return problem or "it is a time, but not the event time"
        is_in_catalog = bool((visitors[whole.present] < 0).all())
        # If items hardly recur, only the name can tell.
        is_in_catalog |= column.has_name_in(GROUPS) and pairs < 10
        if not (is_in_catalog or _is_price(column, item) or consistency > 0.7):
            if column.name_has_any_word(_EVENT_WORDS) and len(column.values) <= _MOST_TYPES:
                return "its values have no usual weights; give --event and --weight to use it"
            return f"{NOT_OF_ITEM}, and {problem}" if problem else NOT_OF_ITEM
        is_unique = len(column.values) > 0.9 * len(np.unique(item.codes[column.present]))
        if is_unique and infer_attribute(column, None).entry["kind"] == "categorical":
            return "it only names the item"
        return None


def id_feature(column: ColumnProfile, role: str) -> Feature:
    entry = infer_feature(column, kind="categorical").entry
    entry.pop("in_requests", None)
    return Feature(entry, f"the {role}, {len(column.values):,} values")


def may_be_id(column: ColumnProfile) -> bool:
    if column.is_typed_list or column.is_nested or len(column.values) < 2:
        return False
    if column.numbers is None:
        return not all(map(_TIME_OF_DAY.fullmatch, column.values[:20]))
    return not (np.nan_to_num(column.numbers) % 1).any()


def best_column_by_name(
    columns: Sequence[ColumnProfile], groups: Sequence[frozenset[str]]
) -> ColumnProfile | None:
    """Return the column with a name such as product, product_id or product_name, preferring IDs to names."""

    def matches_name(column: ColumnProfile, words: frozenset[str]) -> bool:
        own = [word for word in column.english_words if word not in _QUALIFIERS] or column.words
        last = own[-1]
        while own[-1] not in words and len(own) > 1 and own[-1] in ID_ENDINGS | _NAME_ENDINGS:
            own = own[:-1]
        return own[-1] in words and (len(own) == 1 or last in ID_ENDINGS or column.numbers is None)

    for words in groups:
        if found := [column for column in columns if column.words and matches_name(column, words)]:
            return max(
                found,
                key=lambda column: (
                    not (column.is_stringified_list or column.name_has_any_word(HISTORIES)),
                    column.english_words[-1] not in _NAME_ENDINGS,
                    len(column.values),
                ),
            )
    return None


def _default_event_weight(event_type: str) -> tuple[int, bool]:
    """Return the weight that the name of an event type suggests, and whether the name is understood."""
    words = re.findall(r"[a-z]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", event_type).lower())

    def matching_words(known: frozenset[str], prefix: str = "") -> set[str]:
        pattern = re.compile(f"{prefix}({'|'.join(known)}){_ENDING}")
        return {*filter(pattern.fullmatch, [*words, "".join(words)])}

    known = _NEUTRAL.union(*(own for _, own in _WEIGHTS))
    if matching_words(known, "un"):
        return 0, True
    weight = next((weight for weight, own in _WEIGHTS if matching_words(own)), None)
    if weight is None:
        return 1, False
    return (weight, True) if weight <= 1 or matching_words(known) >= {*words} else (0, False)


def _as_strings(lists: ColumnProfile) -> ColumnProfile:
    strings = [str(values) if values else None for values in lists.column.to_pylist()]
    return ColumnProfile(lists.name, pa.array(strings, pa.string()))


def _is_price(column: ColumnProfile, item: ColumnProfile) -> bool:
    """Return whether a column holds the items' changing prices, as opposed to the totals of orders."""
    if "price" not in column.words or column.numbers is None:
        return False
    ranks = normalized_ranks(column.numbers[column.present])
    return effect_size(item.codes[column.present], ranks)[0] > 0.5


def _per_item_consistency(
    column: ColumnProfile, item: ColumnProfile, visitors: I64
) -> tuple[float, int]:
    """Return how often two visitors of an item have the same value (0 is chance, 1 is always), and the number of pairs."""
    rows = np.random.default_rng(0).permutation(np.flatnonzero(column.present & item.present))
    rows = rows[np.argsort(item.codes[rows], kind="stable")]
    is_other = (np.diff(visitors[rows]) != 0) | (visitors[rows[1:]] < 0)
    is_same = (np.diff(column.codes[rows]) == 0)[is_other & (np.diff(item.codes[rows]) == 0)]
    chance = float(((column.counts / column.counts.sum()) ** 2).sum())
    excess = float(is_same.mean()) - chance if len(is_same) else 0.0
    return excess / (1 - chance or 1), len(is_same)
