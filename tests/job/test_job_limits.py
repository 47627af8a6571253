"""Reading any job file takes bounded time and memory, and no message reveals a secret."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from tests.e2e.jobs import job_text
from trilith.job import job_schema, load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.facts import describe_store
from trilith.job.planner import resolve_job_config

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

_SECRET = "hunter2hunter2"  # noqa: S105


def rejection(text: str, **environment: str) -> str:
    with pytest.raises(JobFileError) as caught:
        resolve_job_config(parse_job(text, file="bad.yaml", environment=environment))
    return str(caught.value)


def _bomb(levels: int) -> str:
    lines = ["a0: &a0 [lol, lol, lol, lol, lol, lol, lol, lol, lol, lol]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, levels)]
    return "\n".join(lines)


def _long_texts() -> str:
    """Return a short YAML document that expands to 9 GB."""
    return f"a: &a {'x' * 1_000_000}\n" + "\n".join(f"b{n}: [{'*a, ' * 999}]" for n in range(9))


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (_bomb(10), "expands to more than 32 MiB"),
        (_long_texts(), "expands to more than 32 MiB"),
        (f"job: {'[' * 3_000}{']' * 3_000}", "nested more than 32 levels deep"),
        ("\n".join(" " * n + "a:" for n in range(3_000)), "nested more than 32 levels deep"),
        (f"job: {'9' * 5_000}", "bad.yaml:1: job: the number has 5,000 characters"),
        (f"job: 0.{'9' * 5_000}", "the number has 5,002 characters"),
        (f'features:\n  - {{name: "C{{1..{"9" * 5_000}}}"}}', "must be ascending"),
        (
            "features:\n" + "\n".join(f'  - {{name: "F{n}_{{1..10000}}"}}' for n in range(7)),
            "at most 65,536",
        ),
    ],
    ids=["values", "texts", "brackets", "indentation", "digits", "decimals", "range", "features"],
)
def test_job_file_that_would_exhaust_memory_is_rejected(text: str, said: str) -> None:
    assert said in rejection(text)


@pytest.mark.parametrize("text", ['job: "\\ud83d"', "job: ${NAME}", 'job: x\n"\\ud83d": 1'])
def test_a_lone_surrogate_is_rejected_with_its_location(text: str) -> None:
    assert "contains an unpaired surrogate" in rejection(text, NAME="bytes \udcff")


def test_an_endless_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "job.yaml").symlink_to("/dev/zero")
    with pytest.raises(JobFileError, match="has more than 2 MiB"):
        load_job(tmp_path / "job.yaml")


def _unbounded(schema: Any, path: str = "") -> Iterator[str]:
    """Find the paths in a schema whose numbers have no upper bound."""
    if isinstance(schema, dict):
        if schema.get("type") in ("integer", "number") and not (
            {"maximum", "exclusiveMaximum"} & schema.keys()
        ):
            yield path
        for key, value in schema.items():
            yield from _unbounded(value, f"{path}/{key}")
    elif isinstance(schema, list):
        for value in schema:
            yield from _unbounded(value, path)


def test_every_number_of_a_job_file_has_an_upper_bound() -> None:
    # Optimizers validate their own settings, and report the allowed range.
    assert [path for path in _unbounded(job_schema()) if "/optimizer/" not in path] == []


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"train": {"batch_size": 10**12}}, "train.batch_size: found 1000000000000"),
        ({"train": {"passes": 10**9}}, "train.passes: found 1000000000"),
        ({"serve": {"grace": "3000d"}}, 'serve.grace: found "3000d"; it should be at most 1h'),
        ({"serve": {"grace": "9" * 400 + "d"}}, "at most 100 years"),
        (
            {"store": {"url": "x", "compact_after": {"memory": "5000TiB"}}},
            'store.compact_after.memory: found "5000TiB"; it should be at most 1TiB',
        ),
        ({"store": {"url": "x", "keep": {"bytes": "9" * 400 + "B"}}}, "at most 1048576TiB"),
        ({"model": {"kind": "deepfm", "hidden": [65_536] * 3}}, "at most 4,294,967,296 are"),
        (
            {"model": {"kind": "fm", "dim": 4_095}, "train": {"batch_size": 1 << 20}},
            "train.batch_size: found 1,048,576; a batch of this model would take",
        ),
        ({"model": {"kind": "dcn", "cross_layers": 10**9}}, "model.cross_layers: found"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_an_impossibly_large_number_is_rejected(changes: dict[str, Any], said: str) -> None:
    message = rejection(job_text(**changes))
    assert message.startswith("bad.yaml:1: ")
    assert said in message


@pytest.mark.parametrize(
    "admin",
    [
        '{token: "hunter2hunter2 geheim"}',
        "{token: [hunter2hunter2]}",
        "{token: {hunter2hunter2: }}",
        "{token:hunter2hunter2}",
        "{token hunter2hunter2}",
        '"token: hunter2hunter2"',
        "{token: *hunter2hunter2}",
        "{token: ${TOKEN}, port: 1}",
        "[${TOKEN}]",
        "${TOKEN}",
        "{listen: ${TOKEN}}",
        "{tokens: hunter2hunter2}",
        "{tokens: [hunter2hunter2]}",
        "{tokens: [{hunter2hunter2: 1}]}",
        "{tokens: [{env: hunter2hunter2}]}",
        "{tokens: [{env: hunter2-hunter2}]}",
        "{tokens: [{env: [hunter2hunter2]}]}",
        "{tokens: [{token: hunter2hunter2}]}",
        "{tokens: [{env: TOKEN, calls_per_s: ${TOKEN}}]}",
        "{listen: '${NONE:-hunter2hunter2}'}",
    ],
)
def test_no_error_message_reveals_a_token(admin: str) -> None:
    text = "\n".join(f"{key}: {json.dumps(value)}" for key, value in json.loads(job_text()).items())
    message = rejection(f"{text}\nadmin: {admin}\n", TOKEN=_SECRET)
    assert "bad.yaml:7: " in message
    assert "hunter2" not in message


@pytest.mark.parametrize(
    "store",
    [
        "s3://AKIA:hunter2/hunter2@bucket/x",
        ["s3://AKIA:hunter2@bucket/x"],
        {"url": ["s3://AKIA:hunter2@bucket/x"]},
        {"url": "s3:/AKIA:hunter2@bucket/x"},
        {"url": "s3//AKIA:${TOKEN}@bucket/x"},
        {"url": "s3://AKIA:hunter2@bucket/x", "keep": {"age": "s3://AKIA:hunter2@bucket/x"}},
    ],
    ids=str,
)
def test_no_error_message_reveals_a_store_password(store: object) -> None:
    message = rejection(job_text(store=store), TOKEN=_SECRET)
    assert "bad.yaml:1: store" in message
    assert "hunter2" not in message


def test_the_description_of_a_store_omits_its_password() -> None:
    text = job_text(store={"url": "s3://AKIA:${TOKEN}@bucket/x"})
    plan = resolve_job_config(parse_job(text, environment={"TOKEN": _SECRET}))
    assert plan.store is not None
    assert _SECRET in plan.store.url
    assert describe_store(plan).startswith("s3://***@bucket/x, ")
    assert _SECRET not in repr(plan)
