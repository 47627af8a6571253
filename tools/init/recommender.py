"""Draft a recommender for a log of positive events: its user, item, attributes, weights and repeats."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.model.missing import USUAL
from trilith.tools.init.columns import (
    ID_WORDS,
    ITEM_WORDS,
    USER_WORDS,
    Profile,
    find_column,
    vocabulary,
)
from trilith.tools.init.drafter import RECOMMENDER, Drafter, LeftOut
from trilith.tools.init.errors import InitError, NoIdsError
from trilith.tools.init.features import Feature, infer_feature, why_useless

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.tools.init.drafter import Draft
    from trilith.tools.init.event_time import Times

# The words that name each role, from the most to the least certain.
_ROLES = {
    "user": (
        USER_WORDS | vocabulary("customerid cust buyer listener player subscriber student person"),
        vocabulary("profile household email cookie anonymous distinct"),
        vocabulary("session sessionid sid visit basket cart order invoice transaction playlist"),
    ),
    "item": (
        ITEM_WORDS | vocabulary("productid stock isbn game episode story course job business"),
        vocabulary("artist album app hotel venue restaurant place page url document doc title"),
    ),
}
_GUEST_WORDS = vocabulary("anonymous anonymousid anon guest cookie pseudo visitor")
_ID_ENDINGS = ID_WORDS | vocabulary("no nr number idx")
_NAME_ENDINGS = vocabulary("name title description url session")
_EVENT_WORDS = vocabulary("event action behavior behaviour interaction activity")
# The first group with a word of an event type gives its weight.
_WEIGHTS = (
    (0, vocabulary("remove removed delete dislike unlike skip skipped return returned refund")),
    (0, vocabulary("cancel canceled cancelled impression shown update catalog")),
    (1, vocabulary("view viewed views pageview pv click clicked detail open play read watch")),
    (
        3,
        vocabulary(
            "cart addtocart added basket wishlist fav favorite like liked save share checkout"
        ),
    ),
    (5, vocabulary("purchase purchased buy bought order ordered transaction booking download")),
)
_MOST_TYPES = 200
# Users come back to items if at least this share of events is a return.
_RETURNS = 0.03


class RecommenderDrafter(Drafter):
    """Drafts a job of the model kind `recommender`."""

    def draft(self, *, are_named: bool) -> Draft:
        """Return the draft. Raises NoIdsError or InitError. `are_named` is false for columns such as c1."""
        if self._options.wants_label:
            raise InitError(
                "a recommender has no label: leave out either --label, --positive-if, --loss and other "
                "kinds of --model, or --model recommender, --user, --guest, --event, --weight and --repeats"
            )
        user, item = self._ids(are_named=are_named)
        self._times = {k: one for k, one in self._times.items() if one.column not in (user, item)}
        time = self._event_time()
        if time is None:
            self._sections["event_time"] = {"records_per_s": 1}
            self._reasons["event_time"] = "none; records are read in file order, a second apart"
        features = [_id_feature(user, "user"), _id_feature(item, "item")]
        model: dict[str, Any] = {"kind": RECOMMENDER}
        model |= {"user": features[0].entry["name"], "item": features[1].entry["name"]}
        model["repeats"] = self._repeats(user, item, time)
        used = [user, item, *([] if time is None else [time.column])]
        has_id = user.present
        if (guest := self._guest(user, used)) is not None:
            features.append(_id_feature(guest, "guest"))
            model["guest"], has_id = features[-1].entry["name"], has_id | guest.present
            used.append(guest)
        if (event := self._event_column(used)) is not None:
            model |= {"event": event.name, "weights": self._weights(event, user)}
            used.append(event)
        features += self._attributes(user, item, model["item"], used)
        self._tolerate(1 - item.present.mean(), "item")
        if (anonymous := 1 - has_id.mean()) > 0.01:
            self._notes.append(
                f"{anonymous:.0%} of records have no {user.name}, and only update the item's attributes"
            )
        self._sections["model"] = model
        is_given = self._options.wants_recommender
        self._reasons["model"] = "as given" if is_given else "the log has no label"
        return self._drafted(time, features, None, item.name)

    def _ids(self, *, are_named: bool) -> tuple[Profile, Profile]:
        given = {"user": self._options.user, "item": self._options.item}
        found = {
            role: find_column(self._columns, name, f"--{role}")
            for role, name in given.items()
            if name is not None
        }
        if len(found) == 2 and found["user"] is found["item"]:
            raise InitError("--user and --item must be different columns")
        for role, one in found.items():
            if one.is_typed_list or one.is_nested or not one.values:
                raise InitError(f"--{role}: {one.name} must hold one ID in each record")
        free = [one for one in self._free(found.values()) if _may_be_id(one)]
        for role, groups in _ROLES.items():
            if role not in found and (best := _best_named(free, groups)):
                found[role] = best
                free.remove(best)
        missing = [role for role in _ROLES if role not in found]
        free = [
            one
            for one in free
            if one.name not in self._times and 2 < len(one.values) < one.present.sum()
        ]
        if not are_named:
            largest = sorted(free, key=lambda one: -len(one.values))[: len(missing)]
            free = [one for one in free if one in largest]
        if (
            missing
            and len(free) == len(missing)
            and (self._options.wants_recommender or not are_named)
        ):
            found |= dict(zip(missing, free, strict=True))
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

    def _guest(self, user: Profile, used: Sequence[Profile]) -> Profile | None:
        """Return the column that identifies a visitor in the records without a user, if there is one."""
        if (name := self._options.guest) is not None:
            column = find_column(self._columns, name, "--guest")
            if column in used:
                raise InitError(f"--guest: {column.name} is already the user, the item or the time")
            return column
        free = [one for one in self._free(used) if (one.present & ~user.present).mean() > 0.01]
        return _best_named(list(filter(_may_be_id, free)), [_GUEST_WORDS])

    def _free(self, used: Collection[Profile]) -> list[Profile]:
        """Return the columns that are neither used nor dropped."""
        dropped = {self._named(name, "--drop") for name in self._options.drop}
        return [
            one for one in self._columns.values() if one not in used and one.name not in dropped
        ]

    def _repeats(self, user: Profile, item: Profile, time: Times | None) -> bool:
        if self._options.repeats is not None:
            self._reasons["model.repeats"] = "as given"
            return self._options.repeats
        rows = np.flatnonzero(user.present & item.present)
        rows = rows[np.lexsort((rows if time is None else time.us[rows], user.codes[rows]))]
        pairs = user.codes[rows] * len(item.values) + item.codes[rows]
        # A reload or a purchase after a view is not a return to the item.
        pairs = pairs[np.diff(pairs, prepend=-1) != 0]
        share = 1 - len(np.unique(pairs)) / len(pairs) if len(pairs) else 0.0
        self._reasons["model.repeats"] = (
            f"{share:.1%} of events return to an item that the user had"
        )
        return share >= _RETURNS

    def _event_column(self, used: Sequence[Profile]) -> Profile | None:
        name = self._options.event
        if name is not None and (name != "none" or name in self._columns):
            column = find_column(self._columns, name, "--event")
            if column in used or not 0 < len(column.values) <= _MOST_TYPES:
                raise InitError(
                    f"--event: {column.name} must be a column of its own with 1 to {_MOST_TYPES} types "
                    "of events, such as view and purchase"
                )
            return column
        found = [one for one in self._free(used) if name is None and self._has_types(one)]
        if not found and self._options.weights:
            raise InitError("--weight needs the column with the type of each event; give --event")
        return max(found, key=lambda one: one.has_word(_EVENT_WORDS), default=None)

    def _has_types(self, column: Profile) -> bool:
        if not 1 < len(column.values) <= _MOST_TYPES:
            return False
        is_named = column.has_word(_EVENT_WORDS)
        known = [
            _usual_weight(one) is not None or (is_named and one in self._options.weights)
            for one in column.values
        ]
        return bool(column.counts[known].sum() > (0 if is_named else 0.8 * column.counts.sum()))

    def _weights(self, event: Profile, user: Profile) -> dict[str, float]:
        given = self._options.weights
        types = [event.values[at] for at in np.argsort(-event.counts, kind="stable")]
        usual = {one: _usual_weight(one) for one in types if one not in given}
        weights = {one: 1 if (own := usual.get(one)) is None else own for one in types} | dict(
            given
        )
        if not any(weights[one] for one in types):
            raise InitError(f"all types of {event.name} have the weight 0; give --weight TYPE=1")
        if unknown := [one for one, weight in usual.items() if weight is None]:
            self._notes.append(
                f"these types of events got the weight 1: {', '.join(unknown)}; to change one, give "
                "--weight TYPE=NUMBER"
            )
        if absent := [one for one in given if one not in types]:
            self._notes.append(f"no sampled record has {event.name} {' or '.join(absent)}")
        self._tolerate(float((user.present & ~event.present).mean()), "event type")
        self._reasons["model.weights"] = f"by {event.name}; other types are skipped"
        return weights

    def _attributes(
        self, user: Profile, item: Profile, of: str, used: Sequence[Profile]
    ) -> list[Feature]:
        kinds = self._given_kinds()
        kept = {*kinds, *(self._named(name, "--keep") for name in self._options.keep)}
        dropped = {self._named(name, "--drop") for name in self._options.drop}
        features, blanks = [], set[str]()
        for name, column in self._columns.items():
            if column in used:
                continue
            reason = None if name in kept else self._why_not(column, user, item)
            if name in dropped or reason:
                self._left_out.append(LeftOut(name, "as given" if name in dropped else str(reason)))
                continue
            entry = infer_feature(column, None, kinds.get(name)).entry | {"attribute_of": of}
            entry.pop("in_requests", None)
            features.append(Feature(entry, "as given" if name in kept else "it describes the item"))
            blanks.update(column.blanks if entry["kind"] == "numeric" else ())
        if blanks:
            self._sections["missing"] = [*sorted(blanks), *USUAL]
            self._reasons["missing"] = f"numeric columns use {', '.join(sorted(blanks))}"
        return features

    def _why_not(self, column: Profile, user: Profile, item: Profile) -> str | None:
        if useless := why_useless(column, is_complete=self._sample.is_complete):
            return useless
        if column.name in self._times:
            return "it is a time, but not the event time"
        whole = _as_strings(column) if column.is_typed_list else column
        is_in_catalog = user.present[whole.present].mean() < 0.5
        if not (is_in_catalog or "price" in column.words or _agreement(whole, item) > 0.7):
            if column.has_word(_EVENT_WORDS) and len(column.values) <= _MOST_TYPES:
                return "its values have no usual weights; give --event and --weight to use it"
            return "it does not describe the item"
        is_unique = len(column.values) > 0.9 * len(np.unique(item.codes[column.present]))
        if is_unique and infer_feature(column, None).entry["kind"] == "categorical":
            return "it only names the item"
        return None


def _id_feature(column: Profile, role: str) -> Feature:
    entry = infer_feature(column, None, "categorical").entry
    entry.pop("in_requests", None)
    return Feature(entry, f"the {role}, {len(column.values):,} values")


def _may_be_id(column: Profile) -> bool:
    if column.is_typed_list or column.is_nested or len(column.values) < 2:
        return False
    return column.numbers is None or not (np.nan_to_num(column.numbers) % 1).any()


def _best_named(columns: Sequence[Profile], groups: Sequence[frozenset[str]]) -> Profile | None:
    """Return the column with a name such as product, product_id or product_name, preferring IDs to names."""

    def is_named(column: Profile, words: frozenset[str]) -> bool:
        last, own = column.words[-1], column.words
        while own[-1] not in words and len(own) > 1 and own[-1] in _ID_ENDINGS | _NAME_ENDINGS:
            own = own[:-1]
        return own[-1] in words and (len(own) == 1 or last in _ID_ENDINGS or column.numbers is None)

    for words in groups:
        if found := [one for one in columns if one.words and is_named(one, words)]:
            return max(found, key=lambda one: (one.words[-1] not in _NAME_ENDINGS, len(one.values)))
    return None


def _usual_weight(event_type: str) -> int | None:
    words = re.findall(r"[a-z]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", event_type).lower())
    return next((weight for weight, own in _WEIGHTS if not own.isdisjoint(words)), None)


def _as_strings(lists: Profile) -> Profile:
    strings = [str(one) if one else None for one in lists.column.to_pylist()]
    return Profile(lists.name, pa.array(strings, pa.string()))


def _agreement(column: Profile, item: Profile) -> float:
    """Return how often two records of one item have the same value, from 0 for chance to 1 for always."""
    rows = np.random.default_rng(0).permutation(np.flatnonzero(column.present & item.present))
    rows = rows[np.argsort(item.codes[rows], kind="stable")]
    is_same = (np.diff(column.codes[rows]) == 0)[np.diff(item.codes[rows]) == 0]
    chance = float(((column.counts / column.counts.sum()) ** 2).sum())
    return (float(is_same.mean()) - chance) / (1 - chance) if len(is_same) and chance < 1 else 0.0
