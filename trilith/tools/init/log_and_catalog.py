"""Find a log and its catalog in a folder, and combine their drafts.

A table is a file, or a pattern for files with mostly the same columns. In a draft, `data` is the path of its table,
`item` is the item's column, and the features that describe the item have `attribute_of` in their entries.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.checks.unrelated_files import DataFileFinder
from trilith.ingest.sources.formats.sparse.companions import COMPANION_SUFFIXES
from trilith.job.data_notes.note import Note, NoteKind
from trilith.tools.init.catalog import CatalogDrafter
from trilith.tools.init.catalog_lists import note_split_elements, with_separator
from trilith.tools.init.columns import find_column
from trilith.tools.init.drafter import Options
from trilith.tools.init.errors import InitError, NoIdsError
from trilith.tools.init.exclusions import ExcludedColumn, Exclusion
from trilith.tools.init.item_ids import is_distinct
from trilith.tools.init.json_documents import reject_wrapped_records
from trilith.tools.init.recommender import RecommenderDrafter
from trilith.tools.init.sample import infer_settings, sample_data
from trilith.tools.init.text_format import FormatOptions

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.tools.init.columns import ColumnProfile
    from trilith.tools.init.drafter import Draft
    from trilith.tools.init.features import Feature
    from trilith.tools.init.sample import Sample

# A folder with more files than this is not searched for separate tables.
_MOST_FILES = 100
# Files belong to one table if they share more than this part of their columns.
_SHARED_COLUMNS = 0.7
# A catalog matches a log if they share more than this part of the smaller set of IDs.
_SHARED_IDS = 0.2


def find_tables(path: str, options: Options) -> list[str]:
    """Return a path or pattern for each group of files with mostly the same columns in a local folder, largest first.

    The result is empty if `path` is no local folder, has too many files, or no pattern matches just the largest group.
    """
    groups = _group_by_columns(path, options)
    groups.sort(key=lambda group: -sum(file.stat().st_size for file in group))

    tables = []
    for group in groups:
        names = [str(Path(path, os.path.relpath(file, path))) for file in group]
        prefix = os.path.commonprefix(names)  # noqa: RUF071  # it may end within a name
        pattern = names[0] if len(names) == 1 else f"{prefix}*{group[0].suffix}"
        if _matches_only(pattern, names):
            tables.append(pattern)
        elif not tables:
            return []  # the largest table must stay whole
        else:
            tables += names  # each file is a table, such as customers.csv and suppliers.csv
    return tables


def _matches_only(pattern: str, names: list[str]) -> bool:
    """Return whether a pattern that was made from `names` matches no other data files."""
    try:
        return len(DataFileFinder(pattern)()) == len(names)
    except SourceError:
        return False


def _group_by_columns(path: str, options: Options) -> list[list[Path]]:
    files = DataFileFinder(path, COMPANION_SUFFIXES)() if Path(path).is_dir() else []
    if len(files) > _MOST_FILES:
        return []

    groups: dict[frozenset[str], list[Path]] = {}
    for file in files:
        if file.format_suffix in (".md", ".yaml", ".log"):
            continue
        with suppress(InitError, SourceError):
            names = frozenset(infer_settings(file, options.source).columns)
            # A group's key has the columns of its first file. A file without a similar group starts a new one.
            similar = (
                key for key in groups if len(key & names) > _SHARED_COLUMNS * len(key | names)
            )
            groups.setdefault(next(similar, names), []).append(Path(file.path))
    return list(groups.values())


def draft_with_catalog(logs: list[str], catalogs: list[str], options: Options) -> Draft:
    """Draft a feed from the first of `logs` that has events whose items one of `catalogs` lists. Raises InitError."""
    samples = {
        path: sample_data(path, options.source_with_names if path in logs else FormatOptions())
        for path in {*logs, *catalogs}
    }
    if options.catalog is not None and options.catalog in samples:
        catalog = samples[options.catalog]
        reject_wrapped_records(options.catalog, catalog.source["format"], len(catalog.records))

    columns = {
        name: column for sample in samples.values() for name, column in sample.columns.items()
    }
    for name in (*options.keep, *options.drop, *options.kinds):
        find_column(columns, name, "--keep, --drop or --kind")  # raises if no table has the column

    for path in logs[:-1]:
        with suppress(NoIdsError):
            return _draft_from_log(path, catalogs, samples, options)
    return _draft_from_log(logs[-1], catalogs, samples, options)


def _options_for(sample: Sample, options: Options) -> Options:
    """Return the options without the columns of other tables."""

    def has(name: str) -> bool:
        with suppress(InitError):
            return bool(find_column(sample.columns, name, ""))
        return False

    kinds = {name: kind for name, kind in options.kinds.items() if has(name)}
    return replace(
        options, keep=[*filter(has, options.keep)], drop=[*filter(has, options.drop)], kinds=kinds
    )


def _draft_from_log(
    path: str, catalogs: list[str], samples: Mapping[str, Sample], options: Options
) -> Draft:
    """Draft the table `path` as a log, and add its best catalog. Raises NoIdsError if it is no log, or has no catalog."""
    events = samples[path]
    drafter = RecommenderDrafter(events, replace(_options_for(events, options), available=None))
    log = replace(drafter.build_draft(are_named=events.source.get("header", True)), data=path)
    ids = events.columns[str(log.item)]
    model = log.sections["model"]

    catalog_options = replace(
        options, item=None, time=None, user=model["user"], event=model.get("event")
    )
    drafts = []
    for other in catalogs:
        if other == path:
            continue
        draft = _draft_catalog(samples[other], ids, catalog_options)
        if draft is not None:
            drafts.append(replace(draft, data=other))
    if not drafts:
        raise NoIdsError(
            f"no column of {' or '.join(catalogs)} has the IDs of {ids.name}, such as {ids.values[0]}; give "
            "--item with the log's column of the catalog's IDs"
        )

    best = max(drafts, key=lambda draft: (draft.item == ids.name, len(draft.features)))
    return _combine(log, best)


def _draft_catalog(sample: Sample, ids: ColumnProfile, options: Options) -> Draft | None:
    """Draft a table as the catalog of a log's item `ids`. Return None if it does not list them."""
    drafter = CatalogDrafter(sample, _options_for(sample, options))
    if options.catalog is None and CatalogDrafter(sample, Options()).item_column() is None:
        return None  # a list of users, or another log

    named_columns = [sample.columns.get(ids.name), drafter.item_column(is_certain=True)]
    other_columns = [] if options.catalog is None else drafter.columns_without_role()

    # A sample of a large catalog may have only a few of the log's items.
    needed_share = _SHARED_IDS if sample.is_complete else 0
    for item in filter(None, [*named_columns, *other_columns]):
        shared = len(set(ids.values) & set(item.values))
        if shared > needed_share * min(len(ids.values), len(item.values)):
            draft = drafter.build_catalog_draft(item, ids.values)
            notes = [] if item in named_columns else _check_match_by_numbers(item, ids)
            return replace(draft, notes=[*draft.notes, *notes])
    return None


def _check_match_by_numbers(column: ColumnProfile, ids: ColumnProfile) -> list[Note]:
    """Return a note if a catalog's column repeats numbers, and may therefore match numbered items by chance.

    The values cannot show whether such a column is a quantity, or numbers products that have several variants.
    """
    if column.numbers is None or is_distinct(column):
        return []

    text = (
        f"the catalog's {column.name} is used as its item ID only because its numbers occur in {ids.name}; "
        f"if it is something else, such as a quantity, give --drop {quote(column.name)}"
    )
    return [Note(NoteKind.GUESS, text, column.name)]


def without_catalog(draft: Draft) -> Draft:
    """Return a draft that reads only the log, and so lacks the attributes of any catalog."""
    if "stages" not in draft.sections:
        return draft
    features = [feature for feature in draft.features if "attribute_of" not in feature.entry]
    overrides = {
        "stages": {},
        "serve": {},
        "model": draft.sections["model"] | {"catalog_only": False},
    }
    return replace(draft, features=features, sections=draft.sections | overrides)


def _combine(log: Draft, catalog: Draft) -> Draft:
    """Return the log's draft with the attributes and the rules of the catalog."""
    # The log's other features are the IDs of the user, the guest and the item.
    ids = [feature for feature in log.features if "attribute_of" not in feature.entry]
    reserved = _reserved_names(log, ids)
    attributes = _merge_attributes(log, catalog)
    used = {name: feature for name, feature in attributes.items() if name not in reserved}

    # A --kind that the log ignores still applies to the catalog's column of the same name.
    log_notes = [
        note
        for note in log.notes
        if not (note.kind is NoteKind.IGNORED_KIND and note.column in used)
    ]

    reasons = catalog.reasons | log.reasons
    reasons["model"] = f"{log.data} has the events, and {catalog.data} the items"
    if log.sample.encoding is None:
        reasons.pop("encoding", None)
    if catalog.sample.encoding is not None:
        reasons["catalog encoding"] = (
            f"the catalog is in {catalog.sample.encoding}; to correct this, edit stages.items.encoding"
        )
    return replace(
        log,
        sections=_merge_sections(log, catalog, reserved),
        reasons=reasons,
        features=[*ids, *used.values()],
        left_out=_merge_exclusions(log, catalog, attributes, reserved),
        notes=[*log_notes, *catalog.notes, *note_split_elements(used.values(), catalog)],
    )


def _reserved_names(log: Draft, ids: list[Feature]) -> set[str]:
    """Return the names that the log uses for its IDs, its time and its events, which no attribute may have."""
    names = {feature.entry["name"] for feature in ids}
    names.add(log.sections["event_time"].get("column"))
    # A column such as `rating` or `quantity` describes the event in a log, and would overwrite the item's.
    names |= {entry.column for entry in log.left_out if entry.kind is Exclusion.NOT_OF_ITEM}
    return names


def _merge_attributes(log: Draft, catalog: Draft) -> dict[str, Feature]:
    """Return the item's attributes by name. If both tables have an attribute, the catalog's entry wins."""
    item = log.sections["model"]["item"]
    catalog_features = [with_separator(feature, log, catalog) for feature in catalog.features]
    return {
        feature.entry["name"]: replace(feature, entry=feature.entry | {"attribute_of": item})
        for feature in (*log.features, *catalog_features)
        if "attribute_of" in feature.entry
    }


def _merge_exclusions(
    log: Draft, catalog: Draft, attributes: Mapping[str, Feature], reserved: set[str]
) -> list[ExcludedColumn]:
    """Return the columns that neither table uses, and the attributes whose names are reserved."""
    # Both tables may leave out a column for the same reason.
    distinct = dict.fromkeys([*log.left_out, *catalog.left_out])
    left_out = [entry for entry in distinct if entry.column not in attributes]

    reason = "the log uses this name for something else; rename the column to use it"
    conflicts = [name for name in attributes if name in reserved]
    left_out += [ExcludedColumn(name, Exclusion.RESERVED_NAME, reason) for name in conflicts]
    return left_out


def _merge_sections(log: Draft, catalog: Draft, reserved: set[str]) -> dict[str, Any]:
    """Return the log's sections of the job file, with those that load the catalog and withdraw its items."""
    stages = catalog.sections["stages"]
    if catalog.item != log.item:
        stages["catalog_rows"]["id"] = catalog.item
    items_source = {"path": catalog.data} | catalog.sections["source"]
    sections = log.sections | {"stages": {"items": items_source} | stages}

    recommend = catalog.sections.get("serve", {}).get("recommend")
    if recommend and recommend["available"] not in reserved:
        sections["serve"] = {"recommend": recommend | {"item": log.sections["model"]["item"]}}

    sections["model"] |= {"catalog_only": True}
    if "missing" in catalog.sections:
        sections["missing"] = sorted({*sections.get("missing", ()), *catalog.sections["missing"]})
    return sections
