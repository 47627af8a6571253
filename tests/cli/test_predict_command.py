"""trilith predict against a real server in this process."""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

import grpc
import pytest
from typer.testing import CliRunner, Result

from tests.certificates import Authority, make_certificate
from tests.e2e.jobs import job_text
from tests.e2e.serving import serving
from tests.ports import refusing_address
from trilith.base.rpc.grpc_tls import server_credentials
from trilith.base.rpc.tls import Tls
from trilith.cli.app import app
from trilith.job import parse_job
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = pytest.mark.system

FEATURES = [
    {"name": "user", "kind": "categorical", "column": "user_id"},
    {"name": "item", "kind": "categorical", "column": "item_id"},
    {"name": "tags", "kind": "multi_valued", "column": "item_tags"},
    {"name": "age", "kind": "numeric", "column": "user_age", "missing": 38},
]


@pytest.fixture(scope="module")
def target() -> Iterator[str]:
    plan = resolve_plan(parse_job(job_text(features=FEATURES, model={"kind": "fm", "dim": 4})))
    with serving(plan) as run:
        yield run.addresses[0]


def predict(*arguments: object, stdin: str | None = None) -> Result:
    return CliRunner().invoke(app, ["predict", *map(str, arguments)], input=stdin)


def test_candidates_can_be_passed_as_arguments(target: str) -> None:
    result = predict(
        "-t", target, "-x", "user_id=3,user_age=25", "-c", "item_id=1,item_tags=4|5", "-c", "item_id=2"
    )  # fmt: skip
    assert result.exit_code == 0, result.output
    assert "probability" in result.output
    assert "small@" in result.output


def test_response_can_be_printed_as_json(target: str) -> None:
    result = predict(
        "-t", target, "-x", "user_id=3", "-c", "item_id=1", "-c", "item_id=2", "--json"
    )
    assert result.exit_code == 0, result.output
    response = json.loads(result.output)
    assert len(response["probabilities"]) == 2
    assert all(0.0 < probability < 1.0 for probability in response["probabilities"])
    assert response["staleness_s"] >= 0


def test_candidates_are_read_from_a_file_or_stdin(target: str, tmp_path: Path) -> None:
    lines = '{"item_id": 1, "item_tags": [4, 5]}\n\n{"item_id": 2}\n'
    file = tmp_path / "candidates.jsonl"
    file.write_text(lines, encoding="utf-8")
    of_file = predict("-t", target, "-x", "user_id=3", "-c", file, "--json")
    of_stdin = predict("-t", target, "-x", "user_id=3", "-c", "-", "--json", stdin=lines)
    assert of_file.exit_code == of_stdin.exit_code == 0
    first, other = json.loads(of_file.output), json.loads(of_stdin.output)
    assert len(first["probabilities"]) == 2
    assert first["candidates"] == other["candidates"]


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["-x", "user_id=1", "-c", "itm_id=1"], "itm_id"),
        (["-x", "user_id=1", "-c", "item_id"], "neither a file nor name=value"),
        (["-x", "user_id=1,user_id=2", "-c", "item_id=1"], "user_id is given twice"),
        (["-x", "user_age=old", "-c", "item_id=1"], "is not a number; old was sent"),
        (["-x", "user_id=1", "-c", "item_id=1", "-x", "item_id=2"], "send it in only one"),
    ],
)
def test_invalid_requests_exit_with_code_2(target: str, arguments: list[str], said: str) -> None:
    result = predict("-t", target, *arguments)
    assert result.exit_code == 2
    assert said in " ".join(result.output.replace("│", " ").split())


def test_unicode_line_separator_in_a_string_is_preserved(target: str) -> None:
    text = '\ufeff{"item_tags": ["one\u2028two"]}\n'
    result = predict("-t", target, "-c", "-", "--json", stdin=text)
    assert result.exit_code == 0, result.output
    assert json.loads(result.output)["candidates"] == [{"item_tags": ["one\u2028two"]}]


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("[1]", "not a JSON object"),
        ("{", "not JSON"),
        ('{"item_id": ' + "[" * 100_000 + "]" * 100_000 + "}", "nested too deeply"),
    ],
)
def test_invalid_lines_are_reported(target: str, line: str, said: str) -> None:
    result = predict("-t", target, "-c", "-", stdin=f'{{"item_id": 1}}\n{line}\n')
    assert result.exit_code == 2
    assert "line 2" in result.output
    assert said in result.output


def test_candidates_can_be_a_json_array(target: str) -> None:
    text = '[\n  {"item_id": 1},\n  {"item_id": 2}\n]\n'
    result = predict("-t", target, "-c", "-", "--json", stdin=text)
    assert json.loads(result.output)["candidates"] == [{"item_id": 1}, {"item_id": 2}]
    result = predict("-t", target, "-c", "-", stdin='{"item_id": 1}{"item_id": }')
    assert "object 2: not JSON" in " ".join(result.output.replace("│", " ").split())


def test_unreachable_server_exits_with_code_1() -> None:
    result = predict("-t", refusing_address(), "-c", "item_id=1", "--timeout", 1)
    assert result.exit_code == 1
    assert refusing_address() in result.output


def test_untrusted_server_certificate_gives_a_one_line_error(tmp_path: Path) -> None:
    """gRPC's own lines about handshakes are not for people."""
    cert, key = make_certificate(tmp_path)
    other = Authority(tmp_path, "other")
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_secure_port("127.0.0.1:0", server_credentials(Tls(cert, key)))
    server.start()
    requested = ["predict", "-t", f"127.0.0.1:{port}", "-c", "a=1", "--tls-ca", str(other.cert)]
    try:
        found = subprocess.run(
            [sys.executable, "-m", "trilith", *requested],
            capture_output=True,
            text=True,
            check=False,
        )
    finally:
        server.stop(0)
    assert found.returncode == 1
    assert "this client does not trust the CA" in found.stderr
    assert len(found.stderr.splitlines()) == 1, found.stderr
