"""Draft a feed for a list of items, such as a shop's export with a row for each variant."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.ingest.sources.items import shop_exports
from trilith.ingest.sources.items.item_rows import DRAFT_VALUES, LISTED
from trilith.tools.init.attributes import (
    GROUPS,
    TEXTS,
    availability_columns,
    date_formats,
    infer_attribute,
    is_flag,
    is_negated_flag,
    is_status,
)
from trilith.tools.init.columns import ColumnProfile, find_column, word_set
from trilith.tools.init.drafter import RECOMMENDER
from trilith.tools.init.errors import InitError
from trilith.tools.init.event_time import describe_ambiguity
from trilith.tools.init.features import Feature, uselessness_reason
from trilith.tools.init.job_text import FEED_COLUMNS
from trilith.tools.init.label import (
    ACTIONS,
    LABELS,
    find_label_column,
    has_labeled_items,
    has_outcome_name,
)
from trilith.tools.init.recommender import (
    ID_ENDINGS,
    ROLES,
    RecommenderDrafter,
    best_column_by_name,
    id_feature,
    may_be_id,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64
    from trilith.tools.init.drafter import Draft

# A list of items may name a few of them twice.
_DISTINCT = 0.95
# A handle names a product, and its variants repeat it.
_HANDLE = ("handle",)
_PARENTS = "parent|parentid|parentsku"
_LINK = re.compile(r"\W*https?://|.*\.(jpe?g|png|webp|gif)\b", re.IGNORECASE)
_OBJECTS = re.compile(r"""\[?\s*\{\s*['"][^'"]*['"]\s*[:=]""")
_PAGE_WORDS = word_set(
    "image images img thumbnail seo poster email tax taxable download button visible position allow allowed policy"
)
_EXAMPLE_WORDS = word_set("request impression transaction order")
_TARGETS = word_set("target outcome reward")
_USUAL_WEIGHTS = {"view": 1, "click": 1, "like": 3, "cart": 3, "purchase": 5, "dislike": -1}


class CatalogDrafter(RecommenderDrafter):
    """Drafts a feed that starts from a list of items."""

    @cached_property
    def _export(self) -> shop_exports.ShopExport:
        return shop_exports.recognize_export(self._columns, self._options.export)

    def item_column(self, *, is_certain: bool = False) -> ColumnProfile | None:
        """Return the ID column if the data is a list of items. `is_certain` says that it is no log."""
        options = self._options
        free = [*filter(may_be_id, self._unused_columns([]))]
        if options.item is not None:
            item: ColumnProfile | None = find_column(self._columns, options.item, "--item")
        elif len(self._columns) == 1:
            [item] = self._columns.values()
        elif (item := self._export_column(self._export.id)) is None or not item.values:
            item = min((column for column in free if _id_rank(column)), key=_id_rank, default=None)
        if item is None or item.is_typed_list or item.is_nested or not item.values:
            return None
        if is_certain or options.has_catalog_rules:
            return item
        others = [column for column in free if column is not item]
        if options.user is not None:
            with suppress(InitError):
                find_column(self._columns, options.user, "--user")
                return None
        # A log has no new title in each record, so a user beside such titles is their author.
        elif best_column_by_name(others, ROLES["user"]) and not (
            item.words[-1:] == _HANDLE
            or any(
                c.words == ("title",) and len(c.values) >= 50 and _is_distinct(c) for c in others
            )
        ):
            return None
        if _is_distinct(item) or item.words == _HANDLE or self._export.name:
            return item
        # Without a user's name, only the absence of event times tells variants from events.
        is_timed = any(_varies(times.column, item) for times in self._times.values())
        is_log = is_timed or (len(self._columns) == 2 and len(item.codes) > 5 * len(item.values))
        return None if is_log or not (_is_grouped(item) or self._has_product_columns()) else item

    def has_label(self, item: ColumnProfile) -> bool:
        """Return whether a column such as `clicked` makes the rows examples."""
        if not self._describes_items(item):
            with suppress(InitError):
                return bool(find_label_column(self._columns, None, are_named=True))
        most = 2 if self._has_product_columns() and _is_distinct(item) else len(item.codes)
        return any(
            has_labeled_items(column)
            or (has_outcome_name(column, ACTIONS) and column.is_list)
            or (has_outcome_name(column, _TARGETS) and column.numbers is not None)
            or (
                has_outcome_name(column, LABELS | ACTIONS)
                and 1 < len(column.values) <= (2 if column.numbers is None else most)
            )
            for column in self._columns.values()
        )

    def build_catalog_draft(self, item: ColumnProfile, logged: Sequence[str] = ()) -> Draft:
        """Return the draft. `logged` has the item IDs of a log. Raises InitError."""
        self._check_options()
        rows, links = self._arrange_rows(item.name, logged)
        item = self._columns[item.name]
        options = self._options
        event = options.event or ("event" if options.weights else "none")
        if options.time not in (None, "none"):
            raise InitError(
                "the file is a list of items, so leave out --time; if it is a log of events, give the "
                "column of the user as --user"
            )
        ids = {"user": options.user or "user"} | ({"guest": options.guest} if options.guest else {})
        features = [
            Feature({"name": name, "kind": "categorical"}, f"requests name the {role}")
            for role, name in ids.items()
        ]
        features.append(id_feature(item, "item"))
        model: dict[str, Any] = {
            "kind": RECOMMENDER,
            **ids,
            "item": features[-1].entry["name"],
            "repeats": bool(options.repeats),
            "catalog_only": True,
        }
        if event != "none":
            model |= {"event": event, "weights": _USUAL_WEIGHTS | {**options.weights}}
            self._reasons["model.weights"] = f"by {event}; --weight TYPE=NUMBER adds a type"
        self._sections |= {"model": model, "stages": {"catalog_rows": rows}}
        used = [item, *filter(None, map(self._export_column, links))]
        features += self._infer_attributes(np.full_like(item.codes, -1), item, model["item"], used)
        source = self._sections["source"]
        is_quoted = "quote" not in source and len(source.get("delimiter", ",")) == 1
        if source["format"] in ("csv", "tsv") and is_quoted:
            source["newlines_in_values"] = True  # the next export may have them
        self._reasons |= {
            "model": "the file is a list of items",
            "model.repeats": "whether clicked items may return",
            "model.catalog_only": "an event does not add an unlisted item",
            "stages.catalog_rows": "how rows become items",
        }
        if not (self._export.name or _is_grouped(item)):
            self._notes.append(f"if the rows with the same {item.name} are events, give --user")
        return replace(
            self._build_draft(None, features, label=None, item=item.name), is_catalog=True
        )

    def _describes_items(self, item: ColumnProfile) -> bool:
        """Return whether more than the distinct IDs suggests a catalog, since examples may have them too."""
        columns = [*self._columns.values()]
        return not item.name_has_any_word(_EXAMPLE_WORDS) and bool(
            item.words == _HANDLE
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
        unused = {column.name: column for column in self._unused_columns([])}
        return unused.get(shop_exports.find_name(names, unused))

    def _arrange_rows(self, item: str, logged: Sequence[str]) -> tuple[dict[str, Any], list[str]]:
        """Profile the rows as the job will read them. Return `catalog_rows`, and the columns that link variants."""
        export = self._export
        options = self._options
        keys: dict[str, Any] = {"export": export.name}
        for key, pairs in ("hidden", options.hidden), ("sold_out", options.sold_out):
            for name, _, value in (pair.partition("=") for pair in pairs):
                column = self._find_column(name, f"--{key.replace('_', '-')}")
                keys.setdefault(key, {}).setdefault(column, []).append(value)
        named = {"".join(c.words): c.name for c in self._unused_columns([self._columns[item]])}
        guess = None if export.name else named.get(shop_exports.find_name(_PARENTS, named))
        if parent := options.parent or guess:
            link: dict[str, Any] = {"parent_key": named.get("sku", export.parent_key)}
            link["parent"] = self._find_column(parent, "--parent")
            export = replace(export, **link)
            keys |= link
        columns = {name: column.column for name, column in self._columns.items()}
        parents = export.arrange(columns, item)[0]
        children = np.flatnonzero(parents != np.arange(len(parents)))
        ids = np.array(shop_exports.cells_of(item, columns), object)
        variants, products = ({*logged} & {*ids[rows]} for rows in (children, parents[children]))
        keys["keep_variants"] = len(variants) > len(products)
        source = self._sections["source"]
        if export.mixes_decimals and source["format"] in ("csv", "tsv"):
            if source.get("thousands") == ".":  # inferred from weights such as 1.250
                del source["thousands"]
            source["decimal"] = "."
            columns = {name: shop_exports.with_decimal_points(own) for name, own in columns.items()}
        if export.name:
            self._columns = {name: ColumnProfile(name, own) for name, own in columns.items()}
        links = [export.parent, export.parent_key, export.children[0]]
        return {key: value for key, value in keys.items() if value}, links if len(children) else []

    def _stock_column(self, used: Sequence[ColumnProfile]) -> ColumnProfile | None:
        if self._options.available is not None:
            return super()._stock_column(used)
        keys = self._sections["stages"]["catalog_rows"]
        columns = availability_columns(self._unused_columns(used))
        if stock := self._export_column(self._export.stock):
            ruled = self._export.column_names()
            columns = [
                self._computed_stock(stock.name),
                *(c for c in columns if is_status(c) and c.name not in ruled),
            ]
        self._notes += [
            f"{column.name} withdraws no items; if it should, give --sold-out COLUMN=VALUE"
            for column in filter(is_negated_flag, self._unused_columns(used))
            if column.name not in keys.get("hidden", {}) | keys.get("sold_out", {})
        ]
        # Only `published` knows words such as unlisted, so it also lists a status that serves as the stock.
        if published := [
            c.name
            for at, c in enumerate(columns)
            if at or (c.numbers is None and {*DRAFT_VALUES}.intersection(c.values))
        ]:
            keys["published"] = published
            self._notes.append(f"drafts are hidden by {' and '.join(published)}")
        if columns:
            return columns[0]
        if self._export.hidden or keys.keys() & {"hidden", "sold_out"}:
            return self._computed_stock(LISTED)
        if flags := [c.name for c in self._unused_columns(used) if is_flag(c)]:
            self._notes.append(
                f"no column withdraws items; if one of {', '.join(flags)} should, give it as --available "
                "or --hidden. To predict it instead, give it as --label"
            )
        return None

    def _computed_stock(self, name: str) -> ColumnProfile:
        """Profile a column as numeric, because the rules will replace words such as Unlimited."""
        stock = ColumnProfile(name, pa.repeat(1, len(self._sample.records)))
        self._columns = {**self._columns, name: stock}
        return stock

    def _attribute(self, column: ColumnProfile, item: ColumnProfile, kind: str | None) -> Feature:
        feature = infer_attribute(column, kind, varies=_varies(column, item))
        if "date_format" in feature.entry and len(formats := date_formats(column)) > 1:
            if self._options.time_format not in formats:
                raise InitError(f"{column.name}: {describe_ambiguity(*formats)}")
            feature.entry["date_format"] = self._options.time_format
        return feature

    def _exclusion_reason(
        self, column: ColumnProfile, visitors: I64, item: ColumnProfile
    ) -> str | None:
        del visitors
        model = self._sections["model"]
        values = column.values[:200]
        if column.name in {*FEED_COLUMNS, *map(model.get, ("user", "guest", "event"))}:
            return "a feed reserves this name; rename the column to use it"
        if len(formats := date_formats(column)) > 1 and self._options.time_format not in formats:
            return describe_ambiguity(*formats)
        kind = infer_attribute(column, None).entry["kind"] if values else None
        useless = uselessness_reason(column, is_complete=self._sample.is_complete)
        # Distinct prices and dates are no row IDs, even if the file is sorted by them.
        is_counter = not column.words or column.words[-1] in ID_ENDINGS | {"index", "row"}
        if useless and not (
            useless == "it is a row ID" and kind != "categorical" and not is_counter
        ):
            return useless
        described = len(np.unique(item.codes[column.present]))
        if len(values) == 1 and described == len(item.values):
            return "it is constant"
        if (
            column.name_has_any_word(_PAGE_WORDS)
            or re.fullmatch(self._export.settings, column.name)
            or sum(bool(_LINK.match(v[:300])) for v in values) > len(values) / 2
        ):
            return "it is a link, an address or a setting of the site"
        if sum(bool(_OBJECTS.match(value)) for value in values) > len(values) / 2:
            return "it holds objects"
        is_unique = len(column.values) > 0.9 * max(described, column.present.sum())
        if is_unique and kind == "categorical" and not column.has_name_in(GROUPS):
            return "it only names the item"
        return None


def _id_rank(column: ColumnProfile) -> int:
    """Return how well a column identifies an item, from 1 for the best, or 0 if it does not."""
    if column.words == _HANDLE:
        return 1
    if not column.words:
        return 0
    certain, likely = (best_column_by_name([column], [words]) for words in ROLES["item"])
    last = column.english_words[-1]
    is_distinct = _is_distinct(column)
    is_id = last in ID_ENDINGS | {"slug", "ref", "reference", "tconst"}
    is_id |= last.endswith("id") and not last.endswith(("valid", "paid"))
    is_short = max(map(len, column.values[:200])) < 300
    conditions = [
        certain
        and is_id
        and last not in ("sku", "isbn", "asin")
        and (is_distinct or _is_grouped(column)),
        is_distinct and (column.words == ("id",) or (certain and is_id)),
        is_distinct and is_id,
        certain and is_id,
        is_distinct and is_short and certain and last not in ("description", "content"),
        column.words == ("id",),
        len(column.values) > 0.8 * len(column.codes)
        and (likely or last == "name")
        and last != "url",
        is_distinct and last in ("url", "link") and not column.name_has_any_word(_PAGE_WORDS),
    ]
    if last == "stock" or not any(conditions):
        return 0
    # A column with gaps would lose items.
    penalty = len(conditions) if column.present.mean() < 0.9 else 0
    return 2 + [*map(bool, conditions)].index(True) + penalty


def _is_distinct(column: ColumnProfile) -> bool:
    return bool(len(column.values) >= _DISTINCT * column.present.sum())


def _is_grouped(column: ColumnProfile) -> bool:
    """Return whether equal values are mostly adjacent."""
    return bool(np.count_nonzero(np.diff(column.codes[column.present])) < 1.1 * len(column.values))


def _varies(column: ColumnProfile, item: ColumnProfile) -> bool:
    """Return whether a column differs between the rows of more than a few items."""
    rows = column.present & item.present
    pairs = np.unique(item.codes[rows] * len(column.values) + column.codes[rows])
    return _DISTINCT * len(pairs) > len(np.unique(item.codes[rows]))
