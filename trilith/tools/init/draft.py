"""Draft a job from a sample of its data, with a reason for each inferred setting."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job.data_notes.note import Note, NoteKind
from trilith.model.loss import LOGISTIC, LOSSES
from trilith.tools.init.catalog import CatalogDrafter
from trilith.tools.init.errors import InitError, NoIdsError, NoLabelError
from trilith.tools.init.json_documents import reject_wrapped_records
from trilith.tools.init.label import (
    ACTIONS,
    LABELS,
    find_label_column,
    has_outcome_name,
    infer_label,
)
from trilith.tools.init.label_drafter import LabelDrafter
from trilith.tools.init.log_and_catalog import draft_with_catalog, find_tables
from trilith.tools.init.pairs import select_feature_crosses
from trilith.tools.init.recommender import RecommenderDrafter
from trilith.tools.init.roles import ROLES, best_column_by_name
from trilith.tools.init.sample import sample_data

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.tools.init.drafter import Draft, Options
    from trilith.tools.init.sample import Sample


def _draft_one_table(tables: Sequence[str], options: Options) -> Draft:
    """Draft a job from the first table, which is the largest. Raises InitError.

    If that fails, take the list of items with the most features among the other tables.
    """
    try:
        return replace(draft_job(tables[0], options), data=tables[0])
    except InitError:
        catalogs = []
        for table in tables[1:]:
            with suppress(InitError):
                draft = replace(draft_job(table, options), data=table)
                item = draft.sample.columns.get(str(draft.item))
                if draft.label is None and item and best_column_by_name([item], ROLES["item"]):
                    catalogs.append(draft)
        if not catalogs:
            raise
        return max(catalogs, key=lambda draft: len(draft.features))


def _note_unused(draft: Draft, tables: Sequence[str]) -> Draft:
    """Add a note for each table that is neither the draft's data nor its catalog."""
    used = draft.data, draft.sections.get("stages", {}).get("items", {}).get("path")
    advice = "to choose the files, give LOG --catalog FILE"
    notes = [
        Note(NoteKind.GUESS, f"{table} is not used; {advice}")
        for table in tables
        if table not in used
    ]
    return replace(draft, notes=[*draft.notes, *notes])


def draft_job(path: str, options: Options) -> Draft:
    """Profile a file, folder, pattern or table, and draft a job that trains on it.

    Data without a label gets a recommender. Raises InitError if the user must decide something, or SourceError if the data is unreadable.
    """
    if options.catalog is not None and not options.online:
        raise InitError("only a feed loads a catalog; add --online")
    # If --catalog names the data itself, there is no log. The option then only confirms that the data lists items.
    if options.catalog not in (None, path):
        return draft_with_catalog([path], [str(options.catalog)], options)

    if options.may_be_feed:
        feed = _draft_feed_from_tables(find_tables(path, options), options)
        if feed is not None:
            return feed

    sample = sample_data(path, options.source_with_names)
    reject_wrapped_records(path, sample.source["format"], len(sample.records))
    item = None
    if options.may_be_feed:
        catalog = CatalogDrafter(sample, options)
        with suppress(InitError):  # the other drafters report an unknown column
            item = catalog.item_column(is_certain=options.catalog is not None)
        if item is not None and (options.wants_recommender or not catalog.has_label(item)):
            return catalog.build_catalog_draft(item)
    return _draft_from_log(sample, options, may_list_items=item is not None)


def _draft_feed_from_tables(tables: list[str], options: Options) -> Draft | None:
    """Draft a feed from a folder of several tables. Return None if they hold labeled examples, or fit no feed."""
    if len(tables) <= 1:
        return None

    # Prefer a log with its catalog, and otherwise try a single table.
    with suppress(NoIdsError):
        draft = draft_with_catalog(tables, tables, options)
        columns = draft.sample.columns.values()
        has_label = any(has_outcome_name(column, LABELS | ACTIONS) for column in columns)
        if options.wants_recommender or not has_label:
            return _note_unused(draft, tables)

    with suppress(InitError):
        draft = _draft_one_table(tables, options)
        if draft.label is None:
            return _note_unused(draft, tables)
    return None


def _draft_from_log(sample: Sample, options: Options, *, may_list_items: bool) -> Draft:
    """Draft a job that predicts the sample's label, or a recommender if it has none.

    may_list_items: Whether the sample could also be a list of items, which then gets a note.
    """
    are_named = sample.source.get("header", True) or options.source.columns is not None
    if options.wants_recommender:
        return RecommenderDrafter(sample, options).build_draft(are_named=are_named)

    try:
        chosen = find_label_column(sample.columns, options.label, are_named=are_named)
        others = [column for column in sample.columns.values() if column is not chosen]
        label = infer_label(chosen, others, options.positive_if, options.loss)
    except NoLabelError as error:
        if options.wants_label:
            raise
        return _draft_without_label(sample, options, error, are_named=are_named)
    draft = LabelDrafter(sample, label, options).build_draft()

    notes = list(draft.notes)
    matches_option = options.label in (None, chosen.name) or str(options.label).isdecimal()
    if not are_named and not matches_option:
        text = (
            f"no header was found, so {chosen.name} is only a guess for the label {options.label}; "
            "give --label with its position, or --columns"
        )
        notes.insert(0, Note(NoteKind.GUESS, text, chosen.name))

    # The label could instead be an attribute of a listed item, or the amount of an event.
    has_doubtful_name = options.may_be_feed and not has_outcome_name(chosen, LABELS | ACTIONS)
    # A log of events typically has a user, an item, an amount and a time.
    may_list_events = not (are_named or options.wants_label) and len(sample.columns) <= 4
    reasons = dict(draft.reasons)
    if (may_list_items or has_doubtful_name) and not label.explode:
        text = (
            "if the file lists items, or events such as purchases or visits, give --model recommender, "
            "and the column of the items as --item"
        )
        notes.append(Note(NoteKind.GUESS, text))
    elif may_list_events and not label.explode:
        reasons["model"] += "; to recommend items instead, give --model recommender"
    return replace(draft, reasons=reasons, notes=notes)


def _draft_without_label(
    sample: Sample, options: Options, label_error: NoLabelError, *, are_named: bool
) -> Draft:
    """Draft a recommender for a sample without a label. Raises NoLabelError if it has no users and items either."""
    with suppress(NoIdsError):
        return RecommenderDrafter(sample, options).build_draft(are_named=are_named)

    log_advice = "For a log of positive events, such as purchases, give --user and --item"
    if options.online:
        message = (
            "no column identifies an item; for a list of items, give --item with the column of their IDs. "
            f"{log_advice}. Also, {label_error}"
        )
    else:
        message = f"{label_error}. {log_advice}. For a list of items, give --online and --item"
    raise NoLabelError(message) from None


def add_pair_counts(draft: Draft) -> Draft:
    """Add pair counts to a draft whose features are final, if its model supports them."""
    loss = LOSSES.get(draft.sections.get("label", {}).get("loss"), LOGISTIC)
    if draft.label is None or not loss.stacked_labels or "bandit" in draft.sections:
        return draft
    if "weight" in draft.sections:  # such rows are often aggregates, which pair counts cannot use
        return draft

    records = draft.sample.records
    columns = dict(zip(records.schema.names, records.columns, strict=True))
    pairs = select_feature_crosses(
        [feature.entry for feature in draft.features], columns.get, draft.label.target
    )
    if pairs == "off":
        return draft
    reasons = draft.reasons | {"pairs": "label counts of feature pairs correct the model"}
    return replace(draft, sections=draft.sections | {"pairs": pairs}, reasons=reasons)
