"""Turn a draft into a job that serves and trains on feedback, and write example calls to it.

A draft's `sections` are those of the job file, and its `reasons` are their comments, by key. Its `label` is None for
a recommender, and its `newest_us` is None if the data has no calendar times.

The section `stages` makes a job train on its `history`, up to the time `until`, before it follows the live stream. A
draft has this section already if it has a list of items. A feed is a recommender that also trains on its impressions.
"""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from trilith.ingest.joiner.spec import ACTION, REQUEST, TIME
from trilith.job.data_notes.note import Note, NoteKind
from trilith.serving.server.impression_columns import ITEM, POSITION, RESERVED
from trilith.tools.init.errors import InitError
from trilith.tools.init.exclusions import ExcludedColumn, Exclusion
from trilith.tools.init.exploration import request_body
from trilith.tools.init.label import LABELS, has_outcome_name

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.tools.init.drafter import Draft
    from trilith.tools.init.label import Label

_CLICKS = frozenset({"click", "clicked", "clk", "isclick"})
_SERVE: dict[str, Any] = {"listen": "127.0.0.1:8500", "http": "127.0.0.1:8080"}
_EVENTS_ADDRESS = "127.0.0.1:8600"
# Clients of released recommenders send their events to this stream, so a feed takes its actions from it.
_STREAM = "interactions"
_CLICK = "click"
# The columns that a feed writes, or reads in a special way.
FEED_COLUMNS = frozenset({*RESERVED, ITEM, POSITION, ACTION, _CLICK})
# The formats of the `date` command for the units of an event time.
_DATE_FORMATS = {"auto": "%FT%TZ", "s": "%s", "ms": "%s000", "us": "%s000000", "ns": "%s000000000"}
_SECOND_US = 1_000_000
_YEAR_US = 365 * 86_400 * _SECOND_US
# Splits a rule such as "in [a, b]" into its operator and its values. The operator is empty for a rule such as "> 3".
_RULE = re.compile(r"^\s*(==|!=|not\s+in\b|in\b|)\s*\[?(.*?)\]?\s*$")


def make_closed_loop(draft: Draft, name: str, window: str, now_us: int) -> Draft:
    """Turn a result of add_paths() into a job that serves, joins feedback within `window`, and trains on it.

    The job starts from the data if that has the columns of the joined examples and a calendar time.
    A recommender becomes a feed.
    """
    events = f"runs/{name}/events"
    sections = draft.sections | {
        "source": {"format": "log", "path": f"{events}/examples"},
        "events": {"path": events, "listen": _EVENTS_ADDRESS},
    }
    reasons = draft.reasons | {
        "source": "the joined examples",
        "serve": "add random_share: 0.05 to measure the lift over random",
        "events": "impressions, feedback and examples",
    }
    data = draft.sections["source"]
    notes = list(draft.notes)

    if draft.newest_us is not None and "explode" not in sections:
        # The history ends before `until`, so the default would skip the events at its newest time.
        until_us = min(now_us, draft.newest_us + _SECOND_US) if draft.sample.is_complete else now_us
        history = {"history": data, "until": _format_date(until_us)}
        sections["stages"] = history | sections.get("stages", {})
        reasons["stages"] = "train on the data first"
        if draft.newest_us >= now_us:
            notes.append(
                Note(
                    NoteKind.SKIPPED_RECORDS,
                    "some records are dated in the future, and will be skipped",
                )
            )

    draft = replace(draft, sections=sections, reasons=reasons, notes=notes)
    if draft.label is None:
        return _make_online_recommender(draft, data, window, now_us)
    return _add_label_join(_without_reserved_features(draft), draft.label, window)


def _without_reserved_features(draft: Draft) -> Draft:
    """Leave out the features whose columns the impression log would overwrite."""
    features = []
    left_out = list(draft.left_out)
    for feature in draft.features:
        column = feature.column
        if column in RESERVED or (column == ITEM and draft.item != ITEM):
            reason = "the impression log reserves this name"
            left_out.append(ExcludedColumn(column, Exclusion.RESERVED_NAME, reason))
        else:
            features.append(feature)

    if not features:
        raise InitError("the impression log reserves the names of all features; rename the columns")
    return replace(draft, features=features, left_out=left_out)


def _add_label_join(draft: Draft, inferred: Label, window: str) -> Draft:
    """Add the sections that log impressions and join them with their labels."""
    sections = dict(draft.sections)
    reasons = dict(draft.reasons)
    notes = list(draft.notes)

    label, joined, explanation = _label_and_join_config(inferred, window)
    # With `value`, the label is a number that the feedback carries. Otherwise, any feedback makes a positive.
    copies_value = "value" in joined
    # Feedback without an action is a click.
    is_click = not copies_value and has_outcome_name(inferred.column, LABELS | _CLICKS)
    joined = {"action": "click" if is_click else label["column"], **joined}
    join: dict[str, Any] = {"labels": {label["column"]: joined}}
    train = {key: value for key, value in sections.get("train", {}).items() if key != "metrics"}
    reasons["join"] = explanation
    if copies_value:
        train["max_unusable"] = None
        reasons["train"] = "impressions without feedback have no label, and are skipped"

    has_history = "stages" in sections
    if not has_history:
        why = "lists slates" if inferred.explode else "has no dates"
        notes.append(
            Note(
                NoteKind.LIMITATION,
                f"the data {why}, so the loop starts untrained; to warm-start it, train a job written "
                "without --online, and pass its store to `trilith serve --init-from`",
            )
        )
        for key in ("explode", "event_time", "label"):
            sections.pop(key, None)
            reasons.pop(key, None)
        if not copies_value:
            label = {"column": label["column"], "loss": "fake_negative_weighted"}
            join["policy"] = "fake_negatives"
            reasons["join"] = f"train at once; feedback counts for {window}"

    serve = _SERVE | {"impressions": {} if draft.item is None else {"item": draft.item}}
    sections |= {"label": label, "train": train, "serve": serve, "join": join}
    if draft.item is None:
        notes.append(
            Note(
                NoteKind.LIMITATION,
                "feedback identifies a candidate by its position; give --item to use a column",
            )
        )
    return replace(draft, sections=sections, reasons=reasons, notes=notes)


def _start_without_dates(draft: Draft, data: dict[str, Any], now_us: int) -> Draft:
    """Make a recommender whose data has no dates start from its list of items, if it has one, or else untrained."""
    sections = dict(draft.sections)
    reasons = dict(draft.reasons)
    notes = list(draft.notes)

    if stages := dict(sections.get("stages", {})):
        items = stages.pop("items", data)  # without `items`, the data itself lists the items
        sections["stages"] = {
            "history": items,
            "catalog": True,
            "until": _format_date(now_us),
        } | stages
        sections["event_time"] = {"column": TIME, "unit": "us"}
        reasons |= {"stages": "start with these items", "event_time": "when each event arrives"}
    else:
        del sections["event_time"], reasons["event_time"]

    if not draft.is_catalog:
        notes.append(
            Note(
                NoteKind.LIMITATION,
                "the data has no dates, so the job starts untrained; to train on the data, convert it to "
                f"JSON lines and run `trilith events append FILE --stream {_STREAM}`",
            )
        )
    return replace(draft, sections=sections, reasons=reasons, notes=notes)


def _make_online_recommender(draft: Draft, data: dict[str, Any], window: str, now_us: int) -> Draft:
    """Make a recommender a feed, or train it on events alone if its columns clash with a feed's.

    data: The `source` section of the profiled file.
    """
    taken = _feed_reserved_columns(draft)
    if draft.newest_us is None:
        draft = _start_without_dates(draft, data, now_us)

    sections = dict(draft.sections)
    reasons = dict(draft.reasons)
    notes = list(draft.notes)
    serve = _SERVE | sections.get("serve", {})
    if not taken:
        sections |= {
            "label": {"column": _CLICK},
            "serve": serve | {"impressions": {}},
            "join": {
                "actions": _STREAM,
                "labels": {_CLICK: {"window": window}},
                "late_window": "1d",
            },
        }
        reasons |= {
            "label": "also train on the items that were shown",
            "serve.impressions": "log the shown items",
            "join": f"a click counts for {window} after its impression",
            "join.actions": f'in Python: trilith.Client(..., actions="{_STREAM}")',
        }
    elif draft.is_catalog:
        raise InitError(f"a feed reserves the name {', '.join(taken)}; rename or remove the column")
    else:
        source = {"format": "log", "path": f"{sections['events']['path']}/{_STREAM}"}
        sections |= {"source": source, "serve": serve}
        reasons |= {"source": "the events that you send", "events": "accept and store events"}
        del reasons["serve"]
        notes.append(
            Note(
                NoteKind.LIMITATION,
                f"a feed reserves the name {', '.join(taken)}, so this job trains on your events alone; rename "
                "or remove the column to get a feed, which also trains on what it shows",
            )
        )

    # The users of an old log must not expire with the first new event.
    years = 1 + max(round((now_us - (draft.oldest_us or now_us)) / _YEAR_US), 0)
    users = sections["model"]["user"], sections["model"].get("guest")
    features = [
        replace(feature, entry=feature.entry | {"ttl": f"{365 * years}d"})
        if feature.entry["name"] in users
        else feature
        for feature in draft.features
    ]
    return replace(draft, sections=sections, reasons=reasons, features=features, notes=notes)


def _feed_reserved_columns(draft: Draft) -> list[str]:
    """Return the columns that a feed would misread, in the data or in events that look like the data."""
    event = draft.sections["model"].get("event")
    time = draft.sections.get("event_time", {})
    used = {*(feature.column for feature in draft.features), event, time.get("column")} - {TIME}
    overwritten = {*RESERVED, ITEM} - {draft.item}  # by the impression log
    # These columns mark a record as an impression or as feedback, even if no feature reads them.
    marks = {_CLICK, POSITION, REQUEST, ACTION} - {event}
    if draft.is_catalog:
        marks &= used
    in_data = {*draft.sample.records.schema.names}
    return sorted((overwritten & used) | (marks & in_data))


def _format_date(time_us: int) -> str:
    return datetime.fromtimestamp(time_us // _SECOND_US, UTC).isoformat()


def _label_and_join_config(
    inferred: Label, window: str
) -> tuple[dict[str, Any], dict[str, Any], str]:
    """Return a label that fits both the data and the joined examples, its `join` entry, and a comment."""
    label = dict(inferred.section or {"column": "click"})
    if label["column"] in (*RESERVED, ITEM):
        raise InitError(f"the impression log reserves the name {label['column']}; rename the label")
    waits = f"each impression waits {window} for feedback"

    rule = label.get("positive_if", "")
    operator, values = _RULE.findall(rule)[0]
    # The joiner writes 1 or 0, unless `value` makes it copy the feedback's number. The number is needed for a numeric
    # label, and for a rule such as ">= 4", which would misread 1 and 0.
    tests_emptiness = values == '""'
    is_numeric = inferred.column.numbers is not None and not tests_emptiness
    fits_ones_and_zeros = rule.replace(" ", "") in ("", ">0", "==1")
    if not inferred.is_binary or (is_numeric and not fits_ones_and_zeros):
        return label, {"window": window, "value": "last"}, f"{waits} with a value"

    # A rule for strings must also accept the joiner's 1 and reject its 0, so "== yes" becomes "in [yes, 1]".
    if operator and not is_numeric:
        lists_positives = operator in ("==", "in")
        label["positive_if"] = f"in [{values}, 1]" if lists_positives else f"not in [{values}, 0]"
    return label, {"window": window}, waits


def example_commands(draft: Draft) -> list[tuple[str, str, str]]:
    """Return the calls to a job that serves, each as a keyword, a description and a command."""
    if "events" not in draft.sections:
        return []

    def curl_command(path: str, body: Mapping[str, Any]) -> str:
        return (
            f"curl {draft.sections['serve']['http']}/v1/{path} -d {shlex.quote(json.dumps(body))}"
        )

    if draft.label is not None:
        [joined] = draft.sections["join"]["labels"].values()
        item = "POSITION" if draft.item is None else draft.item.upper()
        body = {REQUEST: "REQUEST_ID", ITEM: item, ACTION: joined["action"]}
        if "value" in joined:
            body["value"] = 5
        return [
            ("request", "Request a slate", curl_command("predict", request_body(draft))),
            ("feedback", "Send feedback", curl_command("feedback", body)),
        ]

    model = draft.sections["model"]
    stream = f"events/{_STREAM}"
    columns = {feature.entry["name"]: feature.column for feature in draft.features}
    user = {columns[model["user"]]: "USER"}
    new_item = {columns[model["item"]]: "ITEM"}
    event = user | new_item
    if "event" in model:
        event[model["event"]] = max(model["weights"], key=model["weights"].get)
    if "join" in draft.sections:
        click = {REQUEST: "REQUEST_ID", ITEM: "ITEM"}
        return [
            ("request", "Request a slate", curl_command("recommend", {"context": user, "k": 10})),
            ("click", "Send a click", curl_command("feedback", click)),
            ("new item", "Add an item", curl_command(stream, new_item)),
            ("event", "Send an event from outside the feed", curl_command(stream, event)),
        ]

    # Without a join, the client sends each event with its time, which the shell fills in.
    if (time := draft.sections.get("event_time")) is None:
        return [("events", "Send an event", curl_command(stream, event))]
    form = time.get("format") or _DATE_FORMATS.get(time.get("unit", "auto"))
    # The body is in single quotes, so close them around the command substitution.
    now = f"'\"$(date -u {shlex.quote('+' + form)})\"'" if form else "TIME"
    command = curl_command(stream, event | {time["column"]: "@NOW@"}).replace("@NOW@", now)
    return [("events", "Send an event", command)]
