"""Write a drafted job as a short, commented job file."""

from __future__ import annotations

import json
import os
import re
import shlex
from dataclasses import replace
from datetime import UTC, datetime
from itertools import count, groupby
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

from trilith.base.redaction import redact_url
from trilith.ingest.joiner.spec import ACTION, REQUEST, TIME
from trilith.job.schema.document import escape_variables
from trilith.serving.server.impressions import ITEM, POSITION, RESERVED
from trilith.tools.init.drafter import ExcludedColumn
from trilith.tools.init.errors import InitError
from trilith.tools.init.exploration import request_body
from trilith.tools.init.label import LABELS, has_outcome_name

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.tools.init.drafter import Draft
    from trilith.tools.init.features import Feature
    from trilith.tools.init.label import Label

_PLAIN = re.compile(r"[A-Za-z_/][\w./-]*|\.\./[\w./-]*|\d+[dhms]", re.ASCII)
_KEYWORDS = frozenset({"true", "false", "null"})
_NUMBERED = re.compile(r"(.*?)([1-9]\d*|0)")
_ORDER = (
    ("source", "stages", "event_time", "explode", "label", "weight", "missing"),
    ("features",),
    ("statistics", "model", "bandit", "train"),
    ("pairs",),
    ("serve", "events", "join"),
    ("store",),
)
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
_COMMENT_AT, _WIDTH = 48, 110


def job_name(data: str, folder: Path, *, online: bool) -> str:
    """Derive a job name from the path of its data. The name has no store in `folder` yet."""
    parts = [part.partition(".")[0] for part in PurePosixPath(redact_url(data)).parts]
    words = (re.sub(r"[^A-Za-z0-9]+", "-", part).strip("-")[:60] for part in reversed(parts))
    stem = next(filter(None, words), "model") + ("-online" if online else "")
    names = (stem if number == 1 else f"{stem}-{number}" for number in count(1))
    return next(name for name in names if not (folder / store_path(name)).exists())


def store_path(name: str) -> str:
    """Return the path of a job's store, relative to the job file."""
    return f"runs/{name}/store"


def add_paths(draft: Draft, data: str, folder: Path, name: str) -> Draft:
    """Add the paths of the data and of the store, for a job file in `folder`."""
    data = draft.data or data
    path = _relative_path(data, folder)
    # The job file and its store must not be read as data.
    if draft.sample.pattern and folder.resolve().is_relative_to(Path(data).resolve()):
        path = str(PurePosixPath(path, draft.sample.pattern))
    source = draft.sections["source"]
    sections = draft.sections | {
        "source": {"format": source["format"], "path": path} | source,
        "store": {"url": store_path(name)},
    }
    if items := sections.get("stages", {}).get("items"):
        items = items | {"path": _relative_path(items["path"], folder)}
        sections["stages"] = sections["stages"] | {"items": items}
    reason = "checkpoints; a later run resumes from them"
    return replace(draft, sections=sections, reasons=draft.reasons | {"store": reason})


def _relative_path(data: str, folder: Path) -> str:
    if "://" in data or Path(data).is_absolute():
        return data
    return os.path.relpath(Path(data).absolute(), folder.resolve())


def make_closed_loop(draft: Draft, name: str, window: str, now_us: int) -> Draft:
    """Turn a placed draft into a job that serves, joins feedback within `window`, and trains on it.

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
    draft = replace(draft, sections=sections, reasons=reasons, notes=notes)
    if draft.newest_us is not None and "explode" not in sections:
        # The history ends before `until`, so the default would skip the events at its newest time.
        until_us = min(now_us, draft.newest_us + _SECOND_US) if draft.sample.is_complete else now_us
        history = {"history": data, "until": _format_date(until_us)}
        sections["stages"] = history | sections.get("stages", {})
        reasons["stages"] = "train on the data first"
        if draft.newest_us >= now_us:
            notes.append("some records are dated in the future, and will be skipped")
    if draft.label is None:
        return _make_online_recommender(draft, data, window, now_us)
    features = []
    left_out = list(draft.left_out)
    for feature in draft.features:
        column = feature.column
        if column in RESERVED or (column == ITEM != draft.item):
            left_out.append(ExcludedColumn(column, "the impression log reserves this name"))
        else:
            features.append(feature)
    if not features:
        raise InitError("the impression log reserves the names of all features; rename the columns")
    label, joined, explanation = _label_and_join_config(draft.label, window)
    # Feedback without an action is a click.
    is_click = "value" not in joined and has_outcome_name(draft.label.column, LABELS | _CLICKS)
    joined = {"action": "click" if is_click else label["column"], **joined}
    join: dict[str, Any] = {"labels": {label["column"]: joined}}
    train = {key: value for key, value in sections.get("train", {}).items() if key != "metrics"}
    reasons["join"] = explanation
    if "value" in joined:
        train["max_unusable"] = None
        reasons["train"] = "impressions without feedback have no label, and are skipped"
    if "stages" not in sections:
        why = "lists slates" if draft.label.explode else "has no dates"
        notes.append(
            f"the data {why}, so the loop starts untrained; to warm-start it, train a job written "
            "without --online, and pass its store to `trilith serve --init-from`"
        )
        for key in ("explode", "event_time", "label"):
            sections.pop(key, None)
            reasons.pop(key, None)
        if "value" not in joined:
            label = {"column": label["column"], "loss": "fake_negative_weighted"}
            join["policy"] = "fake_negatives"
            reasons["join"] = f"train at once; feedback counts for {window}"
    serve = _SERVE | {"impressions": {} if draft.item is None else {"item": draft.item}}
    sections |= {"label": label, "train": train, "serve": serve, "join": join}
    if draft.item is None:
        notes.append("feedback identifies a candidate by its position; give --item to use a column")
    return replace(draft, features=features, left_out=left_out)


def _make_online_recommender(draft: Draft, data: dict[str, Any], window: str, now_us: int) -> Draft:
    sections = dict(draft.sections)
    reasons = dict(draft.reasons)
    notes = list(draft.notes)
    stages = dict(sections.get("stages", {}))
    serve = _SERVE | sections.get("serve", {})
    if draft.newest_us is None and stages:
        items = stages.pop("items", data)
        sections["stages"] = {
            "history": items,
            "catalog": True,
            "until": _format_date(now_us),
        } | stages
        sections["event_time"] = {"column": TIME, "unit": "us"}
        reasons |= {"stages": "start with these items", "event_time": "when each event arrives"}
    elif draft.newest_us is None:
        del sections["event_time"], reasons["event_time"]
    if draft.newest_us is None and not draft.is_catalog:
        notes.append(
            "the data has no dates, so the job starts untrained; to train on the data, convert it to "
            f"JSON lines and run `trilith events append FILE --stream {_STREAM}`"
        )
    if not (taken := _feed_reserved_columns(draft)):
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
            f"a feed reserves the name {', '.join(taken)}, so this job trains on your events alone; rename "
            "or remove the column to get a feed, which also trains on what it shows"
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
    logged = {*RESERVED, ITEM} - {draft.item}
    # These columns mark a record as an impression or as feedback, even if no feature reads them.
    marks = {_CLICK, POSITION, REQUEST, ACTION} - {event}
    if draft.is_catalog:
        marks &= used
    return sorted((logged & used) | (marks & {*draft.sample.records.schema.names}))


def _format_date(time_us: int) -> str:
    return datetime.fromtimestamp(time_us // _SECOND_US, UTC).isoformat()


def _label_and_join_config(given: Label, window: str) -> tuple[dict[str, Any], dict[str, Any], str]:
    """Return a label that fits both the data and the joined examples, its `join` entry, and a comment."""
    label = dict(given.section or {"column": "click"})
    if label["column"] in (*RESERVED, ITEM):
        raise InitError(f"the impression log reserves the name {label['column']}; rename the label")
    waits = f"each impression waits {window} for feedback"
    rule = label.get("positive_if", "")
    sign, values = re.findall(r"^\s*(==|!=|not\s+in\b|in\b|)\s*\[?(.*?)\]?\s*$", rule)[0]
    is_numeric = given.column.numbers is not None and values != '""'
    if not given.is_binary or (is_numeric and rule.replace(" ", "") not in ("", ">0", "==1")):
        return label, {"window": window, "value": "last"}, f"{waits} with a value"
    if sign and not is_numeric:  # the joiner writes 1 and 0
        is_listed = sign in ("==", "in")
        label["positive_if"] = f"in [{values}, 1]" if is_listed else f"not in [{values}, 0]"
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
        body |= {"value": 5} if "value" in joined else {}
        return [
            ("request", "Request a slate", curl_command("predict", request_body(draft))),
            ("feedback", "Send feedback", curl_command("feedback", body)),
        ]
    model = draft.sections["model"]
    stream = f"events/{_STREAM}"
    columns = {feature.entry["name"]: feature.column for feature in draft.features}
    user = {columns[model["user"]]: "USER"}
    new = {columns[model["item"]]: "ITEM"}
    event = user | new
    if "event" in model:
        event[model["event"]] = max(model["weights"], key=model["weights"].get)
    if "join" in draft.sections:
        click = {REQUEST: "REQUEST_ID", ITEM: "ITEM"}
        return [
            ("request", "Request a slate", curl_command("recommend", {"context": user, "k": 10})),
            ("click", "Send a click", curl_command("feedback", click)),
            ("new item", "Add an item", curl_command(stream, new)),
            ("event", "Send an event from outside the feed", curl_command(stream, event)),
        ]
    if (time := draft.sections.get("event_time")) is None:
        return [("events", "Send an event", curl_command(stream, event))]
    form = time.get("format") or _DATE_FORMATS.get(time.get("unit", "auto"))
    now = f"'\"$(date -u {shlex.quote('+' + form)})\"'" if form else "TIME"
    command = curl_command(stream, event | {time["column"]: "@NOW@"}).replace("@NOW@", now)
    return [("events", "Send an event", command)]


def render_job_file(draft: Draft, name: str, file: str) -> str:
    """Return the job file of a placed draft. `file` is its name, for the first comment."""
    command = "serve" if "events" in draft.sections else "train"
    lines = [
        f"# Written by `trilith init`. Check the guesses, then run: trilith {command} {_one_line(file)}"
    ]
    for keyword, description, call in example_commands(draft):
        lines.append(f"# {description}: {_one_line(call)}")
        if keyword == "request" and draft.label is not None:
            lines.append(
                "# Set `places` to the number of items that you show, and show the response's `choices` in order."
            )
    lines.append(f"job: {_to_yaml(name)}")
    for group in _ORDER:
        own: list[str] = []
        for key in group:
            if key == "features":
                own += _feature_lines(draft)
            elif draft.sections.get(key):
                own += _section_lines(key, draft.sections[key], draft.reasons)
        lines += ["", *own] if own else []
    return "\n".join(lines) + "\n"


def group_numbered_features(features: Sequence[Feature]) -> Iterator[tuple[dict[str, Any], str]]:
    """Yield each feature's entry and reason. Alike features such as C1 to C26 become one entry."""

    def numbered_group_key(numbered: tuple[int, Feature]) -> object:
        at, feature = numbered
        found = _NUMBERED.fullmatch(feature.entry["name"])
        return at if found is None else (found[1], int(found[2]) - at, feature.entry | {"name": ""})

    for _, group in groupby(enumerate(features), numbered_group_key):
        run = [feature for _, feature in group]
        if len(run) < 3:
            yield from ((feature.entry, feature.reason) for feature in run)
            continue
        stem, first = re.split(r"([1-9]\d*|0)$", run[0].entry["name"])[:2]
        last = int(first) + len(run) - 1
        yield run[0].entry | {"name": f"{stem}{{{first}..{last}}}"}, f"{len(run)} columns"


def excluded_column_lines(draft: Draft) -> list[str]:
    """Return one line for each reason to leave out columns, with the leaks first."""
    names: dict[tuple[bool, str], list[str]] = {}
    for entry in sorted(draft.left_out, key=lambda entry: not entry.is_leak):
        names.setdefault((entry.is_leak, entry.reason), []).append(entry.column)
    return [
        f"{', '.join(columns)}: {'leaks the label; ' if is_leak else ''}{reason}"
        for (is_leak, reason), columns in names.items()
    ]


def _feature_lines(draft: Draft) -> list[str]:
    runs = group_numbered_features(draft.features)
    return [
        "features:",
        *(_append_comment(f"  - {_to_yaml(entry)}", reason) for entry, reason in runs),
        *(f"  # Left out {_one_line(line)}" for line in excluded_column_lines(draft)),
    ]


def _section_lines(key: str, value: Any, reasons: Mapping[str, str], indent: str = "") -> list[str]:
    """Format a section. `reasons` has its comment by `key`, and those of its members by `key.member`."""
    reason = reasons.get(key)
    own = {
        name.partition(".")[2]: reason
        for name, reason in reasons.items()
        if name.startswith(f"{key}.")
    }
    line = f"{indent}{key}: {_to_yaml(value)}"
    is_short = len(line) <= _COMMENT_AT or len(line) + len(reason or "") < _WIDTH
    if key == "of" and not is_short:
        rows = (_to_yaml(value[at : at + 3])[1:-1] for at in range(0, len(value), 3))
        return [f"{indent}of: [", *(f"{indent}  {row}," for row in rows), f"{indent}  ]"]
    if (is_short and not own) or not isinstance(value, dict):
        return [_append_comment(line, reason)]
    lines = [_append_comment(f"{indent}{key}:", reason)]
    for name, item in value.items():
        lines += _section_lines(_yaml_string(name), item, own, f"{indent}  ")
    return lines


def _append_comment(line: str, reason: str | None) -> str:
    return line if reason is None else f"{line:{_COMMENT_AT}}  # {_one_line(reason)}"


def _one_line(text: str) -> str:
    return "".join(char if char.isprintable() else " " for char in text)


def _to_yaml(value: Any) -> str:
    """Format a value in YAML's flow style."""
    if isinstance(value, dict):
        members = (f"{_yaml_string(key)}: {_to_yaml(item)}" for key, item in value.items())
        return "{" + ", ".join(members) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_to_yaml, value)) + "]"
    return _yaml_string(escape_variables(value)) if isinstance(value, str) else json.dumps(value)


def _yaml_string(value: str) -> str:
    if _PLAIN.fullmatch(value) and value.lower() not in _KEYWORDS:
        return value
    if value.isprintable():
        return "'" + value.replace("'", "''") + "'"
    # JSON would escape an emoji as two surrogates, which YAML does not join.
    escaped = (json.dumps(char, ensure_ascii=ord(char) <= 0xFFFF)[1:-1] for char in value)
    return f'"{"".join(escaped)}"'
