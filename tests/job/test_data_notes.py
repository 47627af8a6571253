"""The warnings that `train` and `validate` print about a job's data before training."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any
from uuid import UUID

import pyarrow as pa
import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.data_notes.condense import merge_columns
from trilith.job.data_notes.notes import check_values
from trilith.job.planner import resolve_job_config, resolve_plan

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

HOUR_S = 3_600


def outputs(
    folder: Path, lines: list[str], event_time: dict[str, Any] | None = None, **source: Any
) -> list[str]:
    """Return the output of `train` and `validate` for a log with the columns ts, user and click."""
    (folder / "log.csv").write_text("\n".join(["ts,user,click", *lines]) + "\n")
    job = write_job(
        folder,
        source={"format": "csv", "path": "log.csv", **source},
        event_time=event_time or {"column": "ts"},
        label={"column": "click"},
        features=[{"name": "user", "kind": "categorical"}],
        admin="off",
    )
    commands = (["job", "validate", str(job)], ["train", str(job), "--plain", "--no-report"])
    return [CliRunner().invoke(app, command).output for command in commands]


def records(n: int, time: str = "%Y-%m-%d %H:%M") -> list[str]:
    """Return records that are one hour apart."""
    begin = datetime(2024, 1, 28, tzinfo=UTC).timestamp()
    moments = (datetime.fromtimestamp(begin + i * HOUR_S, UTC) for i in range(n))
    return [f"{when.strftime(time)},u{i % 7},{int(i % 3 == 0)}" for i, when in enumerate(moments)]


def test_a_reversed_log_is_reported_with_the_setting_that_sorts_it(
    tmp_path: Path,
) -> None:
    note = "has its newest record first: set source.order_by: ts"
    assert all(note in output for output in outputs(tmp_path, records(200)[::-1]))
    assert not any(note in output for output in outputs(tmp_path, records(200)))
    assert not any(
        note in output for output in outputs(tmp_path, records(200)[::-1], order_by="ts")
    )


def test_order_by_sorts_by_the_time_that_training_reads(tmp_path: Path) -> None:
    """Email timestamps start with the weekday, so sorting them as strings gives the wrong order."""
    in_order = records(200, "%a, %d %b %Y %H:%M:%S GMT")
    quoted = [f'"{line[:29]}"{line[29:]}' for line in in_order]
    (tmp_path / "log.csv").write_text("\n".join(["ts,user,click", *quoted]) + "\n")
    digests = []
    for lines in (quoted, sorted(quoted)):
        outputs(tmp_path, lines, order_by="ts")
        metrics = tmp_path / "figures.json"
        command = ["train", str(tmp_path / "job.yaml"), "--quiet", "--digest", "--no-report"]
        result = CliRunner().invoke(app, [*command, "--json", str(metrics)])
        assert result.exit_code == 0, result.output
        digests.append(json.loads(metrics.read_text())["digest"])
    assert digests[0] == digests[1]


def test_look_alike_ids_are_reported(tmp_path: Path) -> None:
    lines = records(9)
    lines[1] = lines[1].replace(",u1", ", u1")
    lines[2] = lines[2].replace(",u2", ",e\u0301")
    lines[3] = lines[3].replace(",u3", ",\u00e9")
    for output in outputs(tmp_path, lines):
        assert "user has spaces around ' u1', which is a different ID from 'u1'" in output
        assert "user has combining accents" in output


def id_notes(folder: Path, users: list[Any], **changes: Any) -> str:
    """Return the notes about the IDs of a JSON-lines file."""
    lines = (
        json.dumps({"ts": 1_700_000_000 + at, "user": user, "item": 1, "click": at % 2})
        for at, user in enumerate(users)
    )
    (folder / "log.jsonl").write_text("\n".join(lines) + "\n")
    settings = {
        "source": {"format": "jsonl", "path": "log.jsonl"},
        "event_time": {"column": "ts"},
        "label": {"column": "click"},
        "features": [{"name": "user", "kind": "categorical"}],
    }
    job = load_job(write_job(folder, **settings | changes))
    plan = resolve_plan(job)
    return "\n".join(plan.data_notes(plan.source))


USERS = [f"u{at % 50}" for at in range(100)]
WITH_HISTORY = [
    {"name": "user", "kind": "categorical"},
    {"name": "item", "kind": "categorical"},
    {"name": "before", "kind": "history", "of": "item", "by": "user"},
]


@pytest.mark.parametrize(
    ("user", "code"),
    [
        ("Floor\u00a0Lamp", "U+00A0"),
        ("lamp\u202f", "U+202F"),
        ("la\u200bmp", "U+200B"),
        ("la\u200dmp", "U+200D"),
        ("\ufeff12", "U+FEFF"),
        ("\u200e12", "U+200E"),
        ("\u202a12\u202c", "U+202A"),
        ("la\u00admp", "U+00AD"),
        ("lamp\r", "U+000D"),
    ],
)
def test_an_invisible_character_is_reported(tmp_path: Path, user: str, code: str) -> None:
    assert f"user has the invisible character {code}" in id_notes(tmp_path, [*USERS, user])


@pytest.mark.parametrize(
    ("odd", "usual", "note"),
    [("{} ", "{}", "has spaces around"), ("e\u0301{}", "\u00e9{}", "has combining accents")],
)
def test_an_odd_spelling_is_reported_only_if_it_can_split_an_id(
    tmp_path: Path, odd: str, usual: str, note: str
) -> None:
    assert not id_notes(tmp_path, [*USERS, odd.format("a")])
    assert note in id_notes(tmp_path, [odd.format(user) for user in USERS])

    notes = id_notes(tmp_path, [*USERS, odd.format("a"), odd.format("b"), usual.format("b")])
    assert note in notes
    assert repr(odd.format("b")) in notes


def test_two_odd_spellings_of_one_id_are_reported(tmp_path: Path) -> None:
    assert "has spaces around" in id_notes(tmp_path, [*USERS, " a", "a "])


def test_an_export_that_decomposes_all_accents_is_reported(tmp_path: Path) -> None:
    decomposed = [f"e\u0301{at}" for at in range(15)]
    precomposed = [f"\u00fc{at}" for at in range(30)]
    assert "has combining accents" in id_notes(tmp_path, [*USERS, *decomposed])
    assert not id_notes(tmp_path, [*USERS, *decomposed, *precomposed])


@pytest.mark.parametrize(
    ("odd", "usual"),
    [
        ("Floor\u00a0Lamp", "Floor Lamp"),
        ("Floor \u00a0Lamp", "Floor  Lamp"),
        ("Floor La\u200bmp", "Floor Lamp"),
        ("\u0645\u200c\u0631\u00a0A", "\u0645\u200c\u0631 A"),
    ],
)
def test_an_attribute_with_an_invisible_character_is_reported_only_beside_its_twin(
    tmp_path: Path, odd: str, usual: str
) -> None:
    features = [
        {"name": "item", "kind": "categorical"},
        {"name": "brand", "column": "user", "kind": "categorical", "attribute_of": "item"},
    ]
    assert "invisible" not in id_notes(tmp_path, [*USERS, odd], features=features)
    assert "invisible" in id_notes(tmp_path, [*USERS, odd, usual], features=features)


@pytest.mark.parametrize("user", ["1.23457E+11", "1E+15", "1,234"])
def test_an_id_that_a_spreadsheet_formatted_is_reported(tmp_path: Path, user: str) -> None:
    assert f"formatted numbers such as '{user}'" in id_notes(tmp_path, [*USERS, user])


def test_ids_within_lists_are_checked(tmp_path: Path) -> None:
    tags = [{"name": "user", "kind": "multi_valued"}]
    slates = {"explode": {"columns": ["user"]}, "features": WITH_HISTORY}
    for changes in ({"features": tags}, slates):
        notes = id_notes(tmp_path, [["a", "b\u200b"], ["undefined", 7]], **changes)
        assert "U+200B" in notes
        assert "'undefined' in 1 of 4 sampled values" in notes


@pytest.mark.parametrize(
    "user",
    ["undefined", "(not set)", "[object Object]", str(UUID(int=0)), "{{user_id}}", "guest", 0, -1],
)
def test_a_placeholder_is_reported_unless_it_counts_as_missing(tmp_path: Path, user: Any) -> None:
    users = USERS + [user] * 20
    assert f"'{user}' in 20 of 120 sampled values" in id_notes(
        tmp_path, users, features=WITH_HISTORY
    )
    assert not id_notes(tmp_path, users, features=WITH_HISTORY, missing=[str(user)])


@pytest.mark.parametrize("category", ["undefined", "none", "unknown", 0, -1])
def test_a_placeholder_in_a_plain_category_is_not_reported(tmp_path: Path, category: Any) -> None:
    assert not id_notes(tmp_path, USERS + [category] * 200)


def test_padding_is_advised_only_for_lists(tmp_path: Path) -> None:
    lists = [{"name": "user", "kind": "multi_valued"}]
    assert "`padding`" in id_notes(tmp_path, [[user, "0"] for user in USERS], features=lists)
    assert id_notes(tmp_path, USERS + ["0"] * 20, features=WITH_HISTORY).endswith(
        "`computed` column"
    )


def test_a_word_of_a_text_is_no_placeholder(tmp_path: Path) -> None:
    split = [{"name": "user", "kind": "multi_valued", "separator": " "}]
    assert not id_notes(tmp_path, ["second to none", "an undefined taste"], features=split)
    assert "'undefined'" in id_notes(tmp_path, ["u1 u2", "u3 undefined"], features=split)


def test_ids_that_rounding_merges_are_reported(tmp_path: Path) -> None:
    assert "IDs that merge" in id_notes(tmp_path, [f"12345.67890{n:02}" for n in range(100)])
    assert not id_notes(tmp_path, [f"2401.123{n:02}" for n in range(100)])


def test_validate_reports_an_id_once_across_all_samples(tmp_path: Path) -> None:
    lines = [line.replace(",u6,", ", u5,") for line in records(40)]
    lines[-1] = lines[-1].replace(",u", ",\u200bu")
    validated, trained = outputs(tmp_path, lines, order_by="ts")
    assert validated.count("U+200B") == validated.count("has spaces around") == 1
    assert "has spaces around" in trained


def test_ordinary_ids_are_not_reported(tmp_path: Path) -> None:
    family, persian = "\U0001f468\u200d\U0001f467", "\u0645\u06cc\u200c\u0634\u0648\u062f"
    assert not id_notes(tmp_path, [*USERS, 0, "guest", "null", None, "a b", family, persian])
    assert not id_notes(tmp_path, ["unknown"] * 50 + ["f", "m"])
    assert not id_notes(tmp_path, USERS + ["popular"] * 50)


def test_user_id_that_dominates_a_history_feature_is_reported(tmp_path: Path) -> None:
    assert "'kiosk' in 50" in id_notes(tmp_path, USERS + ["kiosk"] * 50, features=WITH_HISTORY)


def test_a_job_trains_only_on_the_current_files_of_a_delta_table(tmp_path: Path) -> None:
    """The data preview must read the table's log instead of listing its folder."""
    write_deltalake = pytest.importorskip(
        "deltalake", reason="needs the 'delta' extra"
    ).write_deltalake
    rows = range(60)
    table = pa.table(
        {
            "id": [str(i) for i in rows],
            "ts": [1_710_406_800 + i for i in rows],
            "user": [f"u{i % 7}" for i in rows],
            "click": [i % 3 == 0 for i in rows],
        }
    )
    for _ in range(2):
        write_deltalake(str(tmp_path / "clicks"), table, mode="overwrite")
    job = write_job(
        tmp_path,
        source={"format": "parquet", "path": "clicks"},
        event_time={"column": "ts"},
        label={"column": "click"},
        features=[{"name": "user", "kind": "categorical"}],
        admin="off",
    )
    metrics = tmp_path / "figures.json"
    for command in (["job", "validate", job], ["train", job, "--no-report", "--json", metrics]):
        result = CliRunner().invoke(app, [str(part) for part in command])
        assert result.exit_code == 0, result.output
    assert json.loads(metrics.read_text())["examples"] == len(rows)


def test_a_problem_of_many_columns_is_explained_once(tmp_path: Path) -> None:
    names = [f"c{at}" for at in range(50)]
    features = [{"name": name, "kind": "multi_valued"} for name in names]
    spec = resolve_job_config(load_job(write_job(tmp_path, features=features))).examples
    chunks = [
        pa.record_batch({name: [*range(30), *[-1] * 9] for name in names}),
        pa.record_batch({name: [-1] for name in names} | {"c0": ["-1"], "c49": [" 7"]}),
    ]
    placeholders, spaces = (note.text for note in merge_columns(check_values(spec, chunks)))
    assert placeholders.startswith("c0 seems to have placeholders: '-1' in 10 of 40")
    assert placeholders.endswith(f"the same problem: {', '.join(names[1:])}")
    assert spaces.startswith("c49 has spaces")
