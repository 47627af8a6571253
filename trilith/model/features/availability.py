"""Read the attribute by which a catalog says whether an item may be recommended."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Literal

import numpy as np
import pyarrow as pa

from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.features.entries import fids_to_values
from trilith.model.features.feature import FidFeature
from trilith.model.fids import MISSING_IDENTITY, column_fids

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.base.arrays import I64, Bool
    from trilith.model.features.feature import Feature
    from trilith.model.features.rows import InputRows

    # The value of serve.recommend.unavailable.
    UnavailableSetting = Literal["auto"] | Sequence[str] | None

# These values withdraw an item in every job. "False" and "FALSE" have the ID of "false".
_ALWAYS_UNAVAILABLE = ("false", "0", "no", "No", "NO")
# An integer is its own ID, whereas the hash of a word is almost always larger than this.
_LEAST_HASH = 1 << 32


def _with_separators(*phrases: str) -> frozenset[str]:
    return frozenset(
        phrase.replace(" ", separator) for phrase in phrases for separator in (" ", "_", "-", "")
    )


# The words of both sets are in lower case. _spellings() adds the other cases.
UNAVAILABLE_WORDS = _with_separators(
    *("false", "f", "no", "n", "0", "off", "out of stock", "not in stock", "no stock", "sold out"),
    *("unavailable", "not available", "discontinued", "draft", "archived", "inactive", "disabled"),
    *("deleted", "removed", "hidden", "unpublished", "expired", "withdrawn", "sold"),
    *("private", "pending", "trash", "future"),
)
AVAILABLE_WORDS = _with_separators(
    *("true", "t", "yes", "y", "1", "on", "in stock", "low stock", "limited stock", "available"),
    *("pre order", "back order", "on back order", "active", "enabled", "visible", "published"),
    "publish",
)


def unavailable_values(setting: UnavailableSetting) -> list[str]:
    """Return the values of a categorical attribute that withdraw an item."""
    if setting == "auto":
        return [*_ALWAYS_UNAVAILABLE, *_spellings(UNAVAILABLE_WORDS)]
    return [*_ALWAYS_UNAVAILABLE, *(setting or ())]


@dataclass(frozen=True)
class Availability:
    """The feature that serve.recommend.available names, with the setting `unavailable`."""

    feature: Feature
    setting: UnavailableSetting

    def read(self, rows: InputRows) -> tuple[Bool, Bool]:
        """Return masks of the rows that have a value, and of those whose value withdraws the item.

        A word without a known meaning adds a warning to `rows.notes`.
        """
        feature = self.feature
        if not isinstance(feature, FidFeature):
            numbers = rows.numeric_column(feature.name, feature.columns[0]).values
            return ~np.isnan(numbers), numbers <= 0

        values = fids_to_values(feature.extract(rows.isolated_view(), {}).fids)
        unavailable, available = self._identities
        has_value = values != MISSING_IDENTITY
        is_unavailable = np.isin(values, unavailable)

        words = values[has_value & ~is_unavailable & (values >= _LEAST_HASH)]
        if self.setting in (None, "auto") and not np.isin(words, available).all():
            rows.notes.add(
                f"{feature.name} (serve.recommend.available) has unknown words, whose items count as "
                "available; list the words that withdraw an item in serve.recommend.unavailable"
            )
        return has_value, is_unavailable

    @cached_property
    def _identities(self) -> list[I64]:
        """The low 48 bits of the IDs of the unavailable values, and then those of the available words."""
        return [
            fids_to_values(column_fids(np.uint64(0), pa.array(words), USUAL_MISSING))
            for words in (unavailable_values(self.setting), _spellings(AVAILABLE_WORDS))
        ]


def _spellings(words: Iterable[str]) -> list[str]:
    """Return words in each usual capitalization, because attributes are stored as hashes.

    For example, "in stock" also gives "IN STOCK", "In stock", "In Stock", "InStock", "inStock" and schema.org URLs.
    """
    spellings = set()
    for word in words:
        title = word.title()
        joined = word.title().replace(" ", "")
        spellings |= {word, word.upper(), word.capitalize(), title, joined, word[0] + joined[1:]}
        spellings.add(title.replace(" Of ", " of ").replace(" In ", " in "))
        spellings |= {f"{scheme}://schema.org/{joined}" for scheme in ("http", "https")}
    return sorted(spellings)
