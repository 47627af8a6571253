"""Summarize each column of a sample as IDs, numbers and lists, parsed as training would parse them."""

from __future__ import annotations

import re
import unicodedata
from functools import cached_property
from itertools import chain, compress, pairwise
from statistics import mode
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.types as pt

from trilith.ingest.sources.formats.sparse.column_names import is_open_list
from trilith.job.data_notes.texts import are_bracketed_lists, infer_separator
from trilith.job.schema.problems import did_you_mean
from trilith.model.columns.arrow import as_lists, is_list, to_simplest_type
from trilith.model.columns.formatted_numbers import infer_number_format, remove_units
from trilith.model.columns.list_parsing import WEIGHTED_ID, expand_maps, split_values
from trilith.model.columns.missing import USUAL
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import as_strings
from trilith.tools.init.errors import InitError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F64, I64, Bool
    from trilith.model.columns.arrow import Column

# Finds the words of a name, such as HTML, Page and 2 in HTMLPage_2. The last branch takes letters beyond ASCII.
_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+|[^\W\d_]+")
# The start of an object or a Python dictionary, such as {"a": or {12: .
_OBJECT = re.compile(r"""\{\s*("[^"]*"|'[^']*'|\d+(?=: ))\s*:""")
# A list entry such as sports:0.7, with the ID and the number as groups. A time such as 10:30 looks alike.
_PAIR = re.compile(WEIGHTED_ID)
_CLOCK = re.compile(r"(.*[ T])?[012]?\d:[0-5]\d($|[-:])")
# Only this many of the first records are split into lists.
_LISTS_SAMPLED = 3_000
_MISSING = frozenset(USUAL)
# Strings that mean a missing value among numbers, in addition to the defaults.
_BLANKS = frozenset(
    {"?", "-", "--", ".", "unknown", "missing", "none", "na", "n.a.", "nil", "undefined"}
)
# A numeric column may have this share of other values, in addition to its missing ones.
_STRAY_SHARE = 0.02

# The first values or lists of a column suffice to recognize its format.
_PROBED_VALUES = 200
_PROBED_LISTS = 500
_PROBED_OBJECTS = 9
# A column holds strings if more than this share of the probed values are not numbers. Fewer may mark missing values.
_STRING_SHARE = 0.7
# In ID:NUMBER entries, the number varies if IDs recur with another number in more than this share of the cases.
_VARYING_SHARE = 0.2
# Counts are mostly small, unlike codes: their median is low, or several times smaller than their maximum.
_SMALL_COUNT = 12
_COUNT_MAX_TO_MEDIAN = 4
# From this size, the number of an entry is a Unix time (2001 or later) and not a weight.
_SMALLEST_TIMESTAMP = 1e9
# Arrow writes whole floats below this size without an exponent.
_LARGE_FLOAT = 1e9


def name_words(name: str) -> tuple[str, ...]:
    return tuple(word.lower() for word in _WORD.findall(name))


def word_set(text: str) -> frozenset[str]:
    """Return the set of space-separated words in `text`."""
    return frozenset(text.split())


ID_WORDS = word_set("id ids uid uuid guid key code sku asin isbn hash zip zipcode postcode ip")
USER_WORDS = word_set(
    "user userid uid customer visitor visitorid reader reviewer member viewer client patient account shopper"
)
ITEM_WORDS = word_set(
    "item itemid iid product movie movieid film article video ad adid song track book recipe sku asin "
    "headline news post listing creative offer content"
)
# German, French, Spanish, Portuguese, Italian and Dutch names, without accents.
_ENGLISH = {
    word: english
    for english, words in {
        "user": "kunde kunden benutzer nutzer utilisateur usuario cliente utente klant gebruiker",
        "item": "artikel produkt produit producto produto prodotto articulo articolo libro livre livro",
        "id": "nummer numero codigo codice referencia",
        "name": "bezeichnung nom nombre nome naam",
        "title": "titel titre titulo titolo",
        "price": "preis prix precio preco prezzo prijs",
    }.items()
    for word in words.split()
}
# Splits a compound such as Kundennummer into its two words.
_COMPOUND = re.compile(f"(?i)({'|'.join(_ENGLISH)})(nummer|nr|id|name|naam)")


class ColumnProfile:
    """One sampled column.

    values: The distinct values that are not missing, as strings. counts: How often each of them occurs.
    present: For each record, whether it has a value.
    codes: For each record, the index of its value in `values`, or -1 if the value is missing.
    words: The words of the column's name, in lower case.
    is_typed_list, is_typed_number: Whether Arrow's type is a list, or an integer or a float.
    is_nested: Whether Arrow's type is nested but no list, such as a struct or a map.
    has_objects: Whether the column is nested in that way, or has strings such as '{"a": 1}'.
    has_types: Whether the data can store a number as a number. A CSV file cannot, so its strings show nothing.
    is_dictionary: Whether Arrow's type is a dictionary, as that of a pandas category is.
    """

    def __init__(self, name: str, column: Column, *, has_types: bool = False) -> None:
        self.name = name
        self.has_types = has_types
        self.is_dictionary = pt.is_dictionary(column.type)
        self.words = name_words(name)
        self.column = to_simplest_type(column)
        self.is_typed_list = is_list(self.column.type)
        self.is_nested = pt.is_nested(self.column.type) and not self.is_typed_list
        self.is_typed_number = pt.is_integer(self.column.type) or pt.is_floating(self.column.type)

        encoded = _to_strings(self.column).dictionary_encode()
        distinct: list[str] = encoded.dictionary.to_numpy(zero_copy_only=False).tolist()
        is_value = np.ones(len(distinct), np.bool_)
        if not self.is_typed_number:
            is_value[:] = [value not in _MISSING and bool(value.strip()) for value in distinct]

        # Renumber the codes without the missing values. A null has the index -1, which reads the appended -1.
        renumbered = np.append(np.where(is_value, np.cumsum(is_value) - 1, -1), -1)
        self.codes: I64 = renumbered[encoded.indices.fill_null(-1).to_numpy()]
        self.values = list(compress(distinct, is_value.tolist()))
        self.has_objects = self.is_nested or any(map(_OBJECT.match, self.values[:_PROBED_OBJECTS]))
        self.present: Bool = self.codes >= 0
        self.counts: I64 = np.bincount(self.codes[self.present], minlength=len(self.values))

    @cached_property
    def english_words(self) -> tuple[str, ...]:
        """The name's words in English and in its order, such as (user, id) for id_usuario or Kundennummer."""
        plain = re.sub("[\u0300-\u036f]", "", unicodedata.normalize("NFD", self.name))
        spelled = name_words(_COMPOUND.sub(r"\1 \2", plain))
        words = [
            _ENGLISH.get(word, word) for word in spelled if word not in ("de", "du", "del", "do")
        ]
        is_reversed = (
            len(words) == 2
            and words[0] in ("id", "code", "name")
            and words[1] in USER_WORDS | ITEM_WORDS
        )
        return tuple(words[::-1] if is_reversed else words) or self.words

    def name_has_any_word(self, words: frozenset[str]) -> bool:
        return not words.isdisjoint(self.words)

    def has_name_in(self, words: frozenset[str]) -> bool:
        """Return whether the name is one of `words`, alone or with a suffix as in user_id.

        Other words may precede it only if the name ends with id. So buyer_user_id matches "user", and power_user does not.
        """
        stem = [word for word in self.words if word not in ("id", "ids", "name", "key", "idx")]
        return bool(stem) and stem[-1] in words and (len(stem) == 1 or self.words[-1] == "id")

    @property
    def is_id(self) -> bool:
        """Whether the name says that the column holds IDs."""
        return not ID_WORDS.isdisjoint(self.words[-1:]) or self.has_name_in(USER_WORDS | ITEM_WORDS)

    @cached_property
    def missing_markers(self) -> list[str]:
        """The values such as "?" that a numeric column uses for a missing number, except the default marker "NA"."""
        if self.is_typed_number:
            return []
        return [
            value for value in self.values if value.strip().lower() in _BLANKS and value != "NA"
        ]

    @cached_property
    def numbers(self) -> F64 | None:
        """The values as numbers, with NaN for the missing ones, or None if the column is not numeric."""
        if not self.values or self.is_typed_list or pt.is_temporal(self.column.type):
            return None

        # Rule out a column of strings quickly, by its first values.
        head = parse_numbers(pa.array(self.values[:_PROBED_VALUES], pa.string())).values
        if np.isnan(head).mean() > _STRING_SHARE:
            return None

        parsed = parse_numbers(pa.array(self.values, pa.string())).values
        blanks = {*self.missing_markers, "NA"}
        unparsed = np.flatnonzero(~np.isfinite(parsed))
        invalid = sum(self.counts[code] for code in unparsed if self.values[code] not in blanks)
        if invalid > _STRAY_SHARE * self.counts.sum() or not np.isfinite(parsed).any():
            return None

        # The code -1 reads the appended NaN.
        by_code = np.append(np.where(np.isfinite(parsed), parsed, np.nan), np.nan)
        by_record: F64 = by_code[self.codes]
        return by_record

    @property
    def has_quoted_numbers(self) -> bool:
        """Whether the data stores numbers as strings by choice, and not because of its format or of a bad cell."""
        if not (self.has_types and pt.is_string(self.column.type)):
            return False
        return parse_numbers(self.column).unreadable is None

    @cached_property
    def number_format(self) -> str | None:
        """The `number_format` setting, if the values are numbers with one unit, such as "74 kW"."""
        if self.numbers is not None:
            return None
        return infer_number_format({*self.values} - {*self.missing_markers, "NA"})

    @cached_property
    def amounts(self) -> F64 | None:
        """Like `numbers`, but also for values with a unit, which only features can read."""
        if self.number_format is None:
            return self.numbers
        return parse_numbers(remove_units(self.column, self.number_format)).values

    @cached_property
    def separator(self) -> str | None:
        """The `separator` setting, if the values are strings that list IDs and need one."""
        return infer_separator(self.values[:_LISTS_SAMPLED]) if self.amounts is None else None

    @cached_property
    def is_stringified_list(self) -> bool:
        """Whether the values are strings such as "['a', 'b']"."""
        return not self.is_typed_list and are_bracketed_lists(
            self.values[:_PROBED_VALUES], self.separator
        )

    @cached_property
    def has_weighted_ids(self) -> bool:
        """Whether the lists or maps have entries such as "sports:0.7", unlike "10:30" or "brand:17"."""
        pairs = [match.groups() for match in map(_PAIR.match, self.entries) if match]
        if len(pairs) < len(self.entries) or all(map(_CLOCK.match, self.entries)):
            return False
        return are_weights(pairs, self, is_likely=self.has_objects)

    @property
    def is_list(self) -> bool:
        """Whether the values are lists in any form: typed, printed with brackets, or joined by a separator."""
        return self.is_typed_list or self.is_stringified_list or self.separator is not None

    @property
    def has_weight_maps(self) -> bool:
        """Whether the values are maps such as {"sports": 0.7}. A list feature reads them, unlike other objects."""
        return self.has_objects and self.has_weighted_ids

    @property
    def is_open_list(self) -> bool:
        """Whether the column lists the remaining entries of libsvm or libffm lines, including later indices."""
        return self.is_typed_list and is_open_list(self.name)

    @property
    def has_ragged_floats(self) -> bool:
        """Whether the column has float lists of several lengths, which are neither vectors nor IDs."""
        is_float = self.is_typed_list and pt.is_floating(self.column.type.value_type)
        if not is_float:
            return False
        values = {value for row in self.lists for value in row}
        may_be_weights = len(values) == 1 or any("." in value for value in values)
        lengths = {len(row) for row in self.lists if row}
        return may_be_weights and len(lengths) > 2

    @cached_property
    def padding(self) -> str | None:
        """The value that fills the lists to one length. It repeats at one end, and never occurs inside."""
        rows = [row for row in self.lists[:_PROBED_LISTS] if row]
        if len({len(row) for row in rows}) != 1:
            return None
        most_common = mode(chain(*rows))
        if all(row.count(most_common) < 2 for row in rows):
            return None

        # Along a row, a step is 1 where a run of the value begins, and -1 where it ends. Padding at the back never
        # ends within a row, and padding at the front never begins within one.
        steps = np.diff((np.array(rows) == most_common).astype(np.int8))
        is_at_one_end = steps.min() >= 0 or steps.max() <= 0
        return most_common if is_at_one_end else None

    @cached_property
    def entries(self) -> list[str]:
        """The entries of the first lists, without padding."""
        return [entry for entry in chain(*self.lists[:_PROBED_LISTS]) if entry != self.padding]

    @cached_property
    def lists(self) -> list[list[str]]:
        """The first records' values as lists of strings. A single value is a list of one, and a missing value is empty."""
        head = self.column.slice(0, _LISTS_SAMPLED)
        head = expand_maps(head) if self.has_objects else head
        parts = None if is_list(head.type) else split_values(as_strings(head)[0], self.separator)
        lists = as_lists(head) if parts is None else parts.lists
        flat: list[Any] = as_strings(lists.values)[0].to_numpy(zero_copy_only=False).tolist()
        offsets = lists.offsets.tolist()
        return [[*filter(None, flat[begin:end])] for begin, end in pairwise(offsets)]


def are_weights(pairs: Sequence[Sequence[str]], column: ColumnProfile, *, is_likely: bool) -> bool:
    """Return whether the numbers that are paired with a column's IDs are scores or counts, not IDs or times.

    pairs: The ID and the number of each list entry, as strings.
    is_likely: Whether other evidence, such as a name, suggests weights, so that integers need not look like counts.
    """
    numbers = parse_numbers(pa.array([number for _, number in pairs], pa.string())).values
    distinct_ids = len({name for name, _ in pairs})

    # A count varies for one ID, unlike its category, and is mostly small, unlike a code.
    extra_numbers = len({*pairs}) - distinct_ids  # each ID's distinct numbers beyond its first
    most_recurring_ids = min(distinct_ids, len(pairs) - distinct_ids)
    varies = extra_numbers > _VARYING_SHARE * most_recurring_ids
    are_counts = is_likely or (
        varies and np.median(numbers) <= max(_SMALL_COUNT, numbers.max() / _COUNT_MAX_TO_MEDIAN)
    )
    # If one list can hold all the IDs, they are the names of fields, as in os:1|site:3.
    are_fields = distinct_ids <= max(map(len, column.lists))
    are_scores = any("." in number for _, number in pairs)
    are_below_timestamps = (np.abs(numbers) < _SMALLEST_TIMESTAMP).all()
    return bool(are_below_timestamps and (are_scores or (are_counts and not are_fields)))


def _to_strings(column: Column) -> Any:
    if pt.is_floating(column.type):
        numbers = parse_numbers(column).values + 0.0  # the sum turns -0 into 0
        # Arrow formats floats far faster than Python, but writes large integers with an exponent.
        if not (np.abs(numbers) >= _LARGE_FLOAT).any():
            return pa.array(numbers, mask=np.isnan(numbers)).cast(pa.string())
    return as_strings(column)[0]


def profile_columns(records: pa.RecordBatch, *, has_types: bool) -> dict[str, ColumnProfile]:
    """Return the profile of each column. An object is left out if its members have columns, such as user.id."""
    names = records.schema.names
    parents = {name.rpartition(".")[0] for name in names}
    return {
        name: ColumnProfile(name, records[name], has_types=has_types)
        for name in names
        if name not in parents or not pt.is_nested(records[name].type)
    }


def find_column(columns: Mapping[str, ColumnProfile], name: str, option: str) -> ColumnProfile:
    """Return the column that an option names. Raises InitError if there is none.

    Case, punctuation and a type suffix are ignored. A number is a position, starting at 1.
    """
    if name in columns:
        return columns[name]
    for wanted in (name, name.partition(":")[0]):
        words = "".join(_WORD.findall(wanted)).lower()
        alike = [column for column in columns.values() if "".join(column.words) == words]
        if len(alike) == 1:
            return alike[0]
    if name.isdecimal() and int(name) <= len(columns):
        return list(columns.values())[max(0, int(name) - 1)]
    raise InitError(
        f"{option}: the data has no column {name}{did_you_mean(name, columns) or '.'} "
        f"The columns are {', '.join(columns)}"
    )


def effect_size(groups: I64, target: F64) -> tuple[float, float]:
    """Measure how well group means predict a target, with a one-way analysis of variance.

    Returns the share of variance explained, adjusted for the number of groups, and its z-score.
    """
    codes = np.unique(groups, return_inverse=True)[1]
    counts = np.bincount(codes)
    n = len(target)
    k = len(counts)
    variance = float(target.var()) if len(target) else 0.0
    if k < 2 or n <= k or variance == 0:
        return 0.0, 0.0

    means = np.bincount(codes, target) / counts
    within_squares = float(((target - means[codes]) ** 2).sum())
    adjusted_r2 = 1 - within_squares / (n - k) / (variance * n / (n - 1))

    # Without an effect, this statistic has the mean k - 1 and the variance 2 (k - 1).
    chi_squared = n - within_squares / variance
    return adjusted_r2, (chi_squared - k + 1) / np.sqrt(2 * (k - 1))
