"""The store and admin sections of job files, and plans with another number of shards."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import job_text, write_job
from trilith.base.errors import SpecError
from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenSource
from trilith.base.section import to_bytes
from trilith.base.units import format_size
from trilith.cli.app import app
from trilith.job import job_schema, load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.facts import describe_service, describe_store
from trilith.job.model_spec import redistribute_shards
from trilith.job.planner import resolve_job_config
from trilith.job.schema.operator_sections import AdminSection
from trilith.ps.shard.buckets import even_shard_map
from trilith.ps.store.settings import CompactSection, KeepSection, StoreSection

if TYPE_CHECKING:
    from trilith.job.plan import Plan
    from trilith.ps.shard.shard import ShardSpec

EXAMPLES = Path(__file__).parents[2] / "examples"


def plan_of(**changes: Any) -> Plan:
    return resolve_job_config(parse_job(job_text(**changes)))


def job_error(**changes: Any) -> str:
    with pytest.raises(JobFileError) as caught:
        plan_of(**changes)
    assert len(caught.value.problems) == 1
    return str(caught.value)


def model_of(**changes: Any) -> str:
    return plan_of(**changes).shards[0].model


@pytest.mark.parametrize(
    ("text", "size"),
    [("0B", 0), ("1KiB", 1024), ("500MB", 500_000_000), ("20GiB", 20 << 30), ("1.5 GiB", 3 << 29),
     ("4.1GB", 4_100_000_000), ("0.1KiB", 102), ("3TB", 3 * 10**12), (7, 7)],
)  # fmt: skip
def test_sizes_are_parsed_and_formatted(text: object, size: int) -> None:
    assert to_bytes(text) == size
    assert to_bytes(format_size(size)) == size


@pytest.mark.parametrize(
    "text", ["", "5", "GiB", "5 gigabytes", "1,5GB", "8Gb", "-1B", -1, 1.5, True, None]
)
def test_invalid_size_is_rejected(text: object) -> None:
    with pytest.raises(ValueError, match="size"):
        to_bytes(text)


def test_a_job_without_a_store_section_has_no_store() -> None:
    plan = plan_of()
    assert plan.store is None
    assert "none" in describe_store(plan)


def test_by_default_a_store_is_relative_to_the_job_file_and_saves_every_second(
    tmp_path: Path,
) -> None:
    job = load_job(write_job(tmp_path, store={"url": "runs/store", "checkpoint_every": None}))
    plan = resolve_job_config(job)
    assert plan.store == StoreSection(str(tmp_path / "runs/store"))
    assert "every 1s (less often if they are large), kept: the latest 1,000" in describe_store(plan)
    seldom = plan_of(
        store={"url": "a", "checkpoint_every": None}, serve={"sync_interval": "5s"}
    ).store
    assert seldom is not None
    assert seldom.interval_s(5.0) == 5.0


@pytest.mark.parametrize("url", ["s3://bucket/store", "memory://store", "file:///tmp/store"])
def test_a_store_url_is_not_resolved_as_a_path(url: str) -> None:
    store = plan_of(store={"url": url}).store
    assert store is not None
    assert store.url == url


def test_all_keys_of_the_store_section_are_read() -> None:
    plan = plan_of(
        store={
            "url": "memory://s",
            "checkpoint_every": "5s",
            "keep": {"checkpoints": None, "age": "1d", "bytes": "20GiB"},
            "compact_after": {"share": 0.5, "blocks": 10, "memory": "1GiB"},
        }
    )
    assert plan.store == StoreSection(
        "memory://s",
        5.0,
        KeepSection(None, 86_400.0, 20 << 30),
        CompactSection(0.5, 10, 1 << 30),
    )
    assert describe_store(plan).endswith("1d back, within 20GiB, within 30 times the model's size")


@pytest.mark.parametrize(
    ("keep", "expected"),
    [
        ({"checkpoints": 5}, (5, None, None, 86_400.0, 30.0)),
        ({"checkpoints": None}, (None, None, None, 86_400.0, None)),  # it asks to keep everything
        ({"history": "7d"}, (1_000, None, None, 604_800.0, 30.0)),
        ({"copies": 10}, (1_000, None, None, 86_400.0, 10.0)),
        ({"history": None, "copies": None}, (1_000, None, None, None, None)),
    ],
)
def test_retention_keys_that_are_left_out_keep_their_defaults(keep, expected) -> None:
    assert plan_of(store={"url": "a", "keep": keep}).store.keep == KeepSection(*expected)


def test_store_argument_overrides_the_jobs_store_url() -> None:
    text = job_text(store={"url": "a", "checkpoint_every": "9s"})
    for job, every_s in ((text, 9.0), (job_text(), 1.0)):
        store = resolve_job_config(parse_job(job), store="elsewhere").store
        assert store is not None
        assert (store.url, store.interval_s(0.25)) == (str(Path.cwd() / "elsewhere"), every_s)


def test_an_empty_store_url_is_rejected() -> None:
    with pytest.raises(JobFileError, match=r"store\.url: the store's URL is empty"):
        resolve_job_config(parse_job(job_text()), store="")


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"store": {}}, ["store.url: is missing", "relative to the job file"]),
        (
            {"store": {"url": "a", "keep": {"checkpoints": 0}}},
            ["store.keep.checkpoints: found 0", "null"],
        ),
        ({"store": {"url": "a", "keep": {"age": 0}}}, ["store.keep.age: found 0", "null"]),
        ({"store": {"url": "a", "keep": {"bytes": "0B"}}}, ["store.keep.bytes: found 0", "null"]),
        ({"store": {"url": "a", "keep": {"bytes": "much"}}}, ["store.keep.bytes", "20GiB"]),
        (
            {"store": {"url": "a", "checkpoint_every": "1ms"}},
            ["checkpoint_every: found 1ms", "every 50ms"],
        ),
        ({"store": {"url": "a", "compact_after": {"share": 0}}}, ["compact_after.share", "0"]),
        ({"store": {"url": "a", "compact_after": {"memory": 9}}}, ["memory: found 9", "512MiB"]),
        ({"train": {"standbys": 2}}, ["train.standbys: found 2", "less than or equal to 1"]),
    ],
)
def test_invalid_store_section_is_rejected(changes: dict[str, Any], said: list[str]) -> None:
    problem = job_error(**changes)
    for part in said:
        assert part in problem


def test_by_default_the_admin_service_listens_on_loopback() -> None:
    plan = plan_of()
    assert plan.admin == AdminSection("127.0.0.1", 0)
    assert describe_service(plan.admin) == "127.0.0.1, any free port, generated secret, no TLS"


def test_admin_service_can_be_disabled() -> None:
    for admin in ("null", "off", "false"):
        text = job_text()[:-1] + f', "admin": {admin}}}'
        plan = resolve_job_config(parse_job(text))
        assert plan.admin is None
        assert describe_service(plan.admin) == "off"


def test_non_loopback_admin_service_requires_a_token_and_tls(tmp_path: Path) -> None:
    admin = {
        "listen": "192.0.2.1:7000",
        "tokens": [{"env": "ADMIN_TOKEN"}, {"file": "more.tokens", "calls_per_s": 2}],
        "tls": {"cert": "c.pem", "key": "k.pem"},
    }
    file = write_job(tmp_path, admin=admin)
    plan = resolve_job_config(load_job(file, {"ADMIN_TOKEN": "correct-horse"}))
    assert plan.admin is not None
    assert (plan.admin.host, plan.admin.port) == ("192.0.2.1", 7000)
    assert "correct-horse" not in repr(plan.admin)
    assert plan.admin.tls == Tls(tmp_path / "c.pem", tmp_path / "k.pem")
    assert plan.admin.tokens == (
        TokenSource("correct-horse"),
        TokenSource(file=tmp_path / "more.tokens", calls_per_s=2.0),
    )
    assert describe_service(plan.admin) == "192.0.2.1, port 7000, 2 tokens, TLS"


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.0.1", "localhost", "[::1]"])
def test_loopback_needs_no_token_and_no_tls(host: str) -> None:
    admin = plan_of(admin={"listen": f"{host}:7000"}).admin
    assert admin is not None
    assert admin.host == host


@pytest.mark.parametrize(
    ("admin", "said"),
    [
        ({"listen": "0.0.0.0:7000"}, "add admin.tokens and admin.tls, or listen on 127.0.0.1:7000"),
        ({"listen": "[::]:7000", "tokens": [{"file": "x"}]}, "add admin.tls, or"),
        ({"listen": "db.example:1", "tls": {"cert": "c", "key": "k"}}, "add admin.tokens, or"),
        ({"listen": "127.0.0.1:70000"}, "ports end at 65535"),
        (
            {"tokens": [{"env": "NOT_SET"}]},
            "admin.tokens[0].env: this key names an environment variable that is not set",
        ),
        ({"tokens": [{"env": "HOME", "file": "x"}]}, "give either file or env"),
        ({"tls": {"cert": "c"}}, "admin.tls.key: is missing"),
        ({"lissen": "x"}, "did you mean listen?"),
        ("on", "it should"),
    ],
)
def test_invalid_admin_section_is_rejected(admin: Any, said: str) -> None:
    assert said in job_error(admin=admin)


def test_job_schema_includes_store_admin_and_standby_settings() -> None:
    properties = job_schema()["properties"]
    assert {"store", "admin"} <= properties.keys()
    definitions = job_schema()["$defs"]
    assert {"url", "checkpoint_every", "keep", "compact_after"} == set(
        definitions["StoreSection"]["properties"]
    )
    assert "standbys" in definitions["TrainSection"]["properties"]


def test_settings_that_may_change_between_runs_keep_the_model_name() -> None:
    user = {"name": "user", "kind": "categorical", "column": "user_id"}
    item = {"name": "item", "kind": "categorical", "column": "item_id"}
    same: list[dict[str, Any]] = [
        {"train": {"shards": 4}},
        {"train": {"batch_size": 9, "standbys": 1}},
        {"features": [{**user, "ttl": "1d"}, {**item, "admission": {"after": 2}}]},
        {"features": [{**user, "learning_rate": 0.5}, item]},
        {"tables": {"default": {"capacity_rows": 99, "on_full": "evict"}}},
        {"tables": {"default": {"optimizer": {"kind": "kalman", "variance": 0.7}}}},
        {"store": {"url": "memory://s"}, "admin": None},
    ]
    assert {model_of(**changes) for changes in same} == {model_of()}
    other: list[dict[str, Any]] = [
        {"features": [user, item, {"name": "device", "kind": "categorical"}]},
        {"features": [{**user, "slot": 40}, item]},
        {"tables": {"default": {"initializer": {"kind": "normal", "scale": 0.1}}}},
        {"dense": {"optimizer": {"kind": "adam"}}},
        {"model": {"kind": "fm", "dim": 4}},
        {"model": {"kind": "fm", "dim": 8}},
    ]
    assert len({model_of(), *(model_of(**changes) for changes in other)}) == len(other) + 1


def dense_of(specs: tuple[ShardSpec, ...]) -> list[set[str]]:
    return [{variable.name for variable in spec.dense} for spec in specs]


@pytest.mark.parametrize("shards", [1, 2, 3, 7])
def test_plan_builds_shard_specs_for_any_shard_count(shards: int) -> None:
    changes: dict[str, Any] = {
        "model": {"kind": "deepfm", "dim": 4, "hidden": [8]},
        "tables": {"default": {"capacity_rows": 100}},
    }
    plan = plan_of(**changes, train={"shards": 2})
    expected = plan_of(**changes, train={"shards": shards}).shards
    assert plan.shard_specs(shards) == expected
    assert resolve_job_config(
        parse_job(job_text(**changes)), shards=shards
    ).shards == expected  # fmt: skip
    by_hand = redistribute_shards(plan.shards, shards)
    assert dense_of(by_hand) == dense_of(expected)
    assert [spec.shard for spec in by_hand] == list(range(shards))
    assert even_shard_map(shards).max() + 1 == len(by_hand)


def test_invalid_shard_count_is_rejected() -> None:
    plan = plan_of()
    with pytest.raises(JobFileError, match=r"train\.shards: .*1 to 1,024"):
        plan.shard_specs(0)
    with pytest.raises(SpecError):
        redistribute_shards(plan.shards, 2_000)
    by_example = plan_of(
        train={"grain": "example", "standbys": 1},
        tables={"default": {"optimizer": {"kind": "ftrl"}}},
    )
    with pytest.raises(
        JobFileError, match="shards: without kalman, per-example updates need a single shard"
    ):
        by_example.shard_specs(2)


@pytest.mark.system
def test_validate_shows_store_admin_and_standbys(tmp_path: Path) -> None:
    job = write_job(tmp_path, store={"url": "kept"}, train={"standbys": 1})
    result = CliRunner().invoke(app, ["job", "validate", str(job)])
    assert result.exit_code == 0, result.output
    assert f"{tmp_path / 'kept'}, a checkpoint every 50ms" in result.output
    assert "127.0.0.1, any free port" in result.output
    assert "1 for each shard" in result.output


@pytest.mark.parametrize("name", ["synthetic", "custom-csv"])
def test_commented_out_sections_of_an_example_job_are_valid(name: str) -> None:
    text = (EXAMPLES / f"{name}.yaml").read_text("utf-8")
    plain, hints = text[: (at := text.index("# store:"))], text[at:]
    hints = re.sub(r"^# (?=store:|admin:|  )", "", hints, flags=re.MULTILINE)
    job = parse_job(
        plain + hints, folder=EXAMPLES, environment={"TRILITH_ADMIN_TOKEN": "0123-4567"}
    )
    plan = resolve_job_config(job)
    assert plan.store is not None
    assert Path(plan.store.url).parent == EXAMPLES.parent / "runs"
    assert plan.admin is not None
    assert plan.admin.tokens == ((TokenSource("0123-4567"),) if name == "custom-csv" else ())
