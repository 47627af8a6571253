"""Draft a feed for a list of items, such as a shop's export with a row for each variant.

A feed is a recommender that also trains on its impressions. A column's profile has the `words` of its name, its
distinct `values`, and each record's index among them (`codes`, with -1 for a missing value). `_export` has the rules
of a known shop's export format, and its `name` is None if no format was recognized. Its other members name columns as
"A|B" if a column has two spellings, and are empty if the format has no such column.

`_sections` collects the sections of the job file, and `_reasons` their comments. `_columns` has the profiles by name.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from shlex import quote
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.ingest.sources.items import shop_exports
from trilith.ingest.sources.items.item_rows import DRAFT_VALUES, LISTED
from trilith.job.data_notes.note import Note, NoteKind
from trilith.tools.init.attributes import (
    GROUPS,
    TEXTS,
    UNIQUE_SHARE,
    availability_columns,
    date_formats,
    infer_attribute,
    is_negated_flag,
    is_status,
)
from trilith.tools.init.closed_loop import FEED_COLUMNS
from trilith.tools.init.columns import ColumnProfile, find_column, word_set
from trilith.tools.init.drafter import RECOMMENDER
from trilith.tools.init.errors import InitError
from trilith.tools.init.event_time import describe_ambiguity
from trilith.tools.init.exclusions import ExcludedColumn, Exclusion
from trilith.tools.init.features import MEASURES, Feature, exclude_if_useless
from trilith.tools.init.item_ids import (
    HANDLE,
    PAGE_WORDS,
    best_item_id,
    is_distinct,
    is_grouped,
    varies_within_items,
)
from trilith.tools.init.label import (
    ACTIONS,
    LABELS,
    find_label_column,
    has_labeled_items,
    has_outcome_name,
)
from trilith.tools.init.recommender import RecommenderDrafter
from trilith.tools.init.roles import ID_ENDINGS, ROLES, best_column_by_name, id_feature, may_be_id
from trilith.tools.init.text_format import has_quoted_fields

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64
    from trilith.tools.init.drafter import Draft

# The names of a column that links a variant to its product, in lower case and without punctuation.
_PARENTS = "parent|parentid|parentsku"
_LINK = re.compile(r"\W*https?://|.*\.(jpe?g|png|webp|gif)\b", re.IGNORECASE)
# The start of an object or a list of objects, such as [{"id": 1}].
_OBJECTS = re.compile(r"""\[?\s*\{\s*['"][^'"]*['"]\s*[:=]""")
# An ID with such a name identifies an example rather than an item.
_EXAMPLE_WORDS = word_set("request impression transaction order")
_TARGETS = word_set("target outcome reward")
_USUAL_WEIGHTS = {"view": 1, "click": 1, "like": 3, "cart": 3, "purchase": 5, "dislike": -1}
# Fewer titles may be distinct by chance.
_FEWEST_TITLES = 50
# A table of two columns with more rows per item than this lists users and their items.
_MOST_VARIANTS = 5
# A column with no more values than this more likely holds categories or sizes than users.
_FEWEST_USERS = 50
# These codes differ between the rows of an item, as users would, but identify its variants.
_ARTICLE_CODES = word_set("sku barcode ean upc gtin isbn")

# The first values of a column, and the start of each, suffice to recognize links and objects.
_PROBED_VALUES = 200
_PROBED_CHARS = 300


class CatalogDrafter(RecommenderDrafter):
    """Drafts a feed that starts from a list of items."""

    @cached_property
    def _export(self) -> shop_exports.ShopExport:
        return shop_exports.recognize_export(self._columns, self._options.export)

    def item_column(self, *, is_certain: bool = False) -> ColumnProfile | None:
        """Return the ID column if the data is a list of items, or else None.

        is_certain: Whether the data is known to be no log of events.
        """
        options = self._options
        candidates = [column for column in self._unused_columns([]) if may_be_id(column)]
        item = self._best_id_column(candidates)
        if item is None or item.is_typed_list or item.is_nested or not item.values:
            return None
        if is_certain or options.has_catalog_rules:
            return item

        others = [column for column in candidates if column is not item]
        if self._has_user(item, others):
            return None
        if is_distinct(item) or item.words == HANDLE or self._export.name:
            return item
        return item if self._repeats_are_variants(item) else None

    def columns_without_role(self) -> list[ColumnProfile]:
        """Return the columns that are not dropped, and do not say whether an item is available."""
        stock_columns = availability_columns([*self._columns.values()])
        if self._options.available not in (None, "none"):
            stock_columns.append(
                find_column(self._columns, str(self._options.available), "--available")
            )
        return self._unused_columns(stock_columns)

    def _best_id_column(self, candidates: Sequence[ColumnProfile]) -> ColumnProfile | None:
        if self._options.item is not None:
            return find_column(self._columns, self._options.item, "--item")
        if len(self._columns) == 1:
            return next(iter(self._columns.values()))
        exported = self._export_column(self._export.id)
        if exported is not None and exported.values:
            return exported
        return best_item_id(candidates)

    def _has_user(self, item: ColumnProfile, others: Sequence[ColumnProfile]) -> bool:
        """Return whether a column names the user of an event, which makes the data a log."""
        if self._options.user is not None:
            try:
                find_column(self._columns, self._options.user, "--user")
            except InitError:
                return False
            return True
        if best_column_by_name(others, ROLES["user"]) is None or item.words[-1:] == HANDLE:
            return False

        # A log has no new title in each record, so a user beside such titles is their author.
        titles = [column for column in others if column.words == ("title",)]
        return not any(
            len(title.values) >= _FEWEST_TITLES and is_distinct(title) for title in titles
        )

    def _repeats_are_variants(self, item: ColumnProfile) -> bool:
        """Return whether the rows with the same ID are variants of a product, rather than events."""
        has_event_times = any(
            varies_within_items(times.column, item) for times in self._times.values()
        )
        repeats_often = len(item.codes) > _MOST_VARIANTS * len(item.values)
        if has_event_times or (len(self._columns) == 2 and repeats_often):
            return False
        return is_grouped(item) or self._has_product_columns()

    def has_label(self, item: ColumnProfile) -> bool:
        """Return whether a column such as `clicked` makes the rows examples."""
        if not self._describes_items(item):
            # Any obvious label counts. Without one, find_label_column() raises, and the test below decides.
            with suppress(InitError):
                return bool(find_label_column(self._columns, name=None, are_named=True))

        # In a list of products, a count such as `purchased` is an attribute.
        must_be_binary = self._has_product_columns() and is_distinct(item)
        return any(
            _is_outcome(column, must_be_binary=must_be_binary) for column in self._columns.values()
        )

    def build_catalog_draft(self, item: ColumnProfile, logged: Sequence[str] = ()) -> Draft:
        """Return the draft. `logged` has the item IDs of a log. Raises InitError."""
        self._check_options()
        catalog_rows, link_columns = self._arrange_rows(item.name, logged)
        item = self._columns[item.name]  # arranging the rows may have replaced the profile
        options = self._options
        event = options.event or ("event" if options.weights else "none")
        if options.time not in (None, "none"):
            raise InitError(
                "the file is a list of items, so leave out --time; if it is a log of events, give the "
                "column of the user as --user"
            )

        # The file has no visitors, so these features are named after the members of future requests.
        name_by_role = {"user": options.user or "user"}
        if options.guest:
            name_by_role["guest"] = options.guest
        features = [
            Feature({"name": name, "kind": "categorical"}, f"requests name the {role}")
            for role, name in name_by_role.items()
        ]
        features.append(id_feature(item, "item"))

        model: dict[str, Any] = {
            "kind": RECOMMENDER,
            **name_by_role,
            "item": features[-1].entry["name"],
            "repeats": bool(options.repeats),
            "catalog_only": True,
        }
        if event != "none":
            model |= {"event": event, "weights": _USUAL_WEIGHTS | {**options.weights}}
            self._reasons["model.weights"] = f"by {event}; --weight TYPE=NUMBER adds a type"
        self._sections |= {"model": model, "stages": {"catalog_rows": catalog_rows}}

        used = [item, *filter(None, map(self._export_column, link_columns))]
        no_visitors = np.full_like(item.codes, -1)
        features += self._infer_attributes(no_visitors, item, model["item"], used)

        source = self._sections["source"]
        if has_quoted_fields(source):
            source["newlines_in_values"] = True  # the next export may have them

        self._reasons |= {
            "model": "the file is a list of items",
            "model.repeats": "whether clicked items may return",
            "model.catalog_only": "an event does not add an unlisted item",
            "stages.catalog_rows": "how rows become items",
        }
        if not (self._export.name or is_grouped(item)):
            self._note_possible_user(item)
        return replace(
            self._build_draft(time=None, features=features, label=None, item=item.name),
            is_catalog=True,
        )

    def _note_possible_user(self, item: ColumnProfile) -> None:
        """Note a column that may name users, because its many IDs recur and differ between the rows of an item."""
        for column in self._unused_columns([item]):
            has_recurring_ids = (
                may_be_id(column) and len(column.values) > _FEWEST_USERS and not is_distinct(column)
            )
            is_measure = column.numbers is not None and column.name_has_any_word(MEASURES)
            describes_item = is_measure or column.name_has_any_word(_ARTICLE_CODES)
            if has_recurring_ids and not describes_item and varies_within_items(column, item):
                text = f"if the rows with the same {item.name} are events, give --user {quote(column.name)}"
                self._notes.append(Note(NoteKind.GUESS, text, column.name))
                return

    def _describes_items(self, item: ColumnProfile) -> bool:
        """Return whether more than the distinct IDs suggests a catalog, since examples may have them too."""
        columns = [*self._columns.values()]
        return not item.name_has_any_word(_EXAMPLE_WORDS) and bool(
            item.words == HANDLE
            or self._export.name
            or best_column_by_name([item], ROLES["item"])
            or self._has_product_columns()
            or availability_columns(columns)
            or any(column.has_name_in(GROUPS) for column in columns)
        )

    def _has_product_columns(self) -> bool:
        return any(
            (TEXTS | {"price", "size", "stock"}).intersection(c.english_words)
            for c in self._columns.values()
        )

    def _export_column(self, names: str) -> ColumnProfile | None:
        """Return the column with one of the names "A|B", or None if it is absent or dropped."""
        unused = {column.name: column for column in self._unused_columns([])}
        return unused.get(shop_exports.find_name(names, unused))

    def _arrange_rows(self, item: str, logged: Sequence[str]) -> tuple[dict[str, Any], list[str]]:
        """Profile the rows as the job will read them, which replaces `_columns` if the export is known.

        Returns the section `catalog_rows`, and the columns that link variants to products, if there are variants.
        """
        export = self._export
        keys: dict[str, Any] = {"export": export.name, **self._given_rules()}

        by_plain_name = {
            "".join(c.words): c.name for c in self._unused_columns([self._columns[item]])
        }
        parent = self._options.parent
        if not parent and not export.name:
            parent = by_plain_name.get(shop_exports.find_name(_PARENTS, by_plain_name))
        if parent:
            link: dict[str, Any] = {
                "parent_key": by_plain_name.get("sku", export.parent_key),
                "parent": self._find_column(parent, "--parent"),
            }
            export = replace(export, **link)
            keys |= link

        # arrange() rewrites `columns` in place. It returns the row of each row's product, and a row that is no
        # variant refers to itself.
        columns = {name: column.column for name, column in self._columns.items()}
        parent_rows, _, _ = export.arrange(columns, item)
        variant_rows = np.flatnonzero(parent_rows != np.arange(len(parent_rows)))

        # Variants remain separate items if the log names more variants than products.
        ids = np.array(shop_exports.cells_of(item, columns), object)
        logged_variants = set(logged) & set(ids[variant_rows])
        logged_products = set(logged) & set(ids[parent_rows[variant_rows]])
        keys["keep_variants"] = len(logged_variants) > len(logged_products)

        source = self._sections["source"]
        if export.mixes_decimals and source["format"] in ("csv", "tsv"):
            if source.get("thousands") == ".":  # inferred from weights such as 1.250
                del source["thousands"]
            source["decimal"] = "."
            columns = {
                name: shop_exports.with_decimal_points(cells) for name, cells in columns.items()
            }
        if export.name:
            self._columns = {name: ColumnProfile(name, cells) for name, cells in columns.items()}

        children_column, _ = export.children
        links = [export.parent, export.parent_key, children_column]
        used_links = links if len(variant_rows) else []
        return {key: value for key, value in keys.items() if value}, used_links

    def _given_rules(self) -> dict[str, dict[str, list[str]]]:
        """Return the keys of `catalog_rows` for --hidden and --sold-out, such as {"hidden": {"status": ["draft"]}}."""
        rules: dict[str, dict[str, list[str]]] = {}
        for key, pairs in ("hidden", self._options.hidden), ("sold_out", self._options.sold_out):
            for pair in pairs:
                name, _, value = pair.partition("=")
                column = self._find_column(name, f"--{key.replace('_', '-')}")
                rules.setdefault(key, {}).setdefault(column, []).append(value)
        return rules

    def _stock_column(self, used: Sequence[ColumnProfile]) -> ColumnProfile | None:
        """Return the column that withdraws items, or None. Add the columns that hide drafts to `catalog_rows`."""
        if self._options.available is not None:
            return super()._stock_column(used)

        keys = self._sections["stages"]["catalog_rows"]
        columns = self._availability_columns(used)
        self._note_unused_flags(used)

        # The first column serves as the stock, and the others go under `published`. Only `published`
        # knows words such as unlisted, so it also lists a first column that has them.
        published = [column.name for column in columns[1:]]
        if columns and _has_draft_values(columns[0]):
            published.insert(0, columns[0].name)
        if published:
            keys["published"] = published
            self._notes.append(
                Note(NoteKind.GUESS, f"drafts are hidden by {' and '.join(published)}")
            )

        if columns:
            return columns[0]
        if self._export.hidden or "hidden" in keys or "sold_out" in keys:
            # The rules fill in this column, which the file lacks.
            return self._computed_stock(LISTED)
        return None

    def _availability_columns(self, used: Sequence[ColumnProfile]) -> list[ColumnProfile]:
        """Return the columns that say whether an item is available. The stock of a shop's export comes first."""
        columns = availability_columns(self._unused_columns(used))
        stock = self._export_column(self._export.stock)
        if stock is None:
            return columns

        read_by_rules = self._export.column_names()
        statuses = [
            column for column in columns if is_status(column) and column.name not in read_by_rules
        ]
        return [self._computed_stock(stock.name), *statuses]

    def _note_unused_flags(self, used: Sequence[ColumnProfile]) -> None:
        """Add a note for each flag, such as `discontinued`, that no rule uses to withdraw items."""
        keys = self._sections["stages"]["catalog_rows"]
        read_by_rules = keys.get("hidden", {}) | keys.get("sold_out", {})
        for column in self._unused_columns(used):
            if is_negated_flag(column) and column.name not in read_by_rules:
                text = (
                    f"{column.name} withdraws no items; if it should, give --sold-out COLUMN=VALUE"
                )
                self._notes.append(Note(NoteKind.GUESS, text, column.name))

    def _computed_stock(self, name: str) -> ColumnProfile:
        """Profile a column as numeric, because the rules will replace words such as Unlimited."""
        stock = ColumnProfile(name, pa.repeat(1, len(self._sample.records)))
        self._columns = {**self._columns, name: stock}
        return stock

    def _attribute(self, column: ColumnProfile, item: ColumnProfile, kind: str | None) -> Feature:
        feature = infer_attribute(column, kind, varies=varies_within_items(column, item))
        if "date_format" in feature.entry and len(formats := date_formats(column)) > 1:
            if self._options.time_format not in formats:
                raise InitError(f"{column.name}: {describe_ambiguity(*formats)}")
            feature.entry["date_format"] = self._options.time_format
        return feature

    def _check_column(
        self, column: ColumnProfile, visitors: I64, item: ColumnProfile
    ) -> ExcludedColumn | None:
        """Return why a column of the catalog is left out, or None if it becomes an attribute."""
        del visitors
        name = column.name
        model = self._sections["model"]
        if name in {*FEED_COLUMNS, *map(model.get, ("user", "guest", "event"))}:
            reason = "a feed reserves this name; rename the column to use it"
            return ExcludedColumn(name, Exclusion.RESERVED_NAME, reason)
        formats = date_formats(column)
        if len(formats) > 1 and self._options.time_format not in formats:
            return ExcludedColumn(name, Exclusion.TIME, describe_ambiguity(*formats))

        kind = infer_attribute(column, kind=None).entry["kind"] if column.values else None
        useless = exclude_if_useless(column, is_complete=self._sample.is_complete)
        if useless is not None:
            # Distinct prices and dates are no row IDs, even if the file is sorted by them.
            has_counter_name = not column.words or column.words[-1] in ID_ENDINGS | {"index", "row"}
            may_be_row_id = kind == "categorical" or has_counter_name
            if useless.kind is not Exclusion.ROW_ID or may_be_row_id:
                return useless

        described_items = len(np.unique(item.codes[column.present]))
        if len(column.values) == 1 and described_items == len(item.values):
            return ExcludedColumn(name, Exclusion.UNINFORMATIVE, "it is constant")
        if self._describes_site(column):
            reason = "it is a link, an address or a setting of the site"
            return ExcludedColumn(name, Exclusion.UNINFORMATIVE, reason)
        if _most_match(_OBJECTS, column.values[:_PROBED_VALUES]):
            return ExcludedColumn(name, Exclusion.UNREADABLE, "it holds objects")

        described_rows = int(column.present.sum())
        is_unique = len(column.values) > UNIQUE_SHARE * max(described_items, described_rows)
        if is_unique and kind == "categorical" and not column.has_name_in(GROUPS):
            return ExcludedColumn(name, Exclusion.UNINFORMATIVE, "few items share a value")
        return None

    def _describes_site(self, column: ColumnProfile) -> bool:
        if column.name_has_any_word(PAGE_WORDS) or re.fullmatch(self._export.settings, column.name):
            return True
        return _most_match(
            _LINK, [value[:_PROBED_CHARS] for value in column.values[:_PROBED_VALUES]]
        )


def _most_match(pattern: re.Pattern[str], values: Sequence[str]) -> bool:
    return sum(bool(pattern.match(value)) for value in values) > len(values) / 2


def _has_draft_values(column: ColumnProfile) -> bool:
    return column.numbers is None and not set(DRAFT_VALUES).isdisjoint(column.values)


def _is_outcome(column: ColumnProfile, *, must_be_binary: bool) -> bool:
    """Return whether both the name and the values of a column suggest a label."""
    if has_labeled_items(column) or (has_outcome_name(column, ACTIONS) and column.is_list):
        return True
    if has_outcome_name(column, _TARGETS) and column.numbers is not None:
        return True

    if not has_outcome_name(column, LABELS | ACTIONS):
        return False
    if must_be_binary or column.numbers is None:
        return len(column.values) == 2
    return len(column.values) > 1
