"""The words by which a catalog says whether an item may be recommended."""

from __future__ import annotations


def _with_separators(*phrases: str) -> frozenset[str]:
    return frozenset(
        phrase.replace(" ", separator) for phrase in phrases for separator in (" ", "_", "-", "")
    )


# Both are in lower case.
UNAVAILABLE_WORDS = _with_separators(
    *("false", "f", "no", "n", "0", "off", "out of stock", "not in stock", "no stock", "sold out"),
    *("unavailable", "not available", "discontinued", "draft", "archived", "inactive", "disabled"),
    *("deleted", "removed", "hidden", "unpublished", "expired", "withdrawn", "sold"),
)
AVAILABLE_WORDS = _with_separators(
    *("true", "t", "yes", "y", "1", "on", "in stock", "low stock", "limited stock", "available"),
    *("pre order", "back order", "on back order", "active", "enabled", "visible", "published"),
)


def unavailable_values() -> list[str]:
    """Return the unavailable words in each usual capitalization, because attributes are stored as hashes."""
    values = set()
    for word in UNAVAILABLE_WORDS:
        joined = word.title().replace(" ", "")
        values |= {word, word.upper(), word.capitalize(), word.title(), joined}
        values |= {word.title().replace("Of", "of").replace(" In ", " in ")}
        values |= {word[0] + joined[1:], *(f"{s}://schema.org/{joined}" for s in ("http", "https"))}
    return sorted(values)
