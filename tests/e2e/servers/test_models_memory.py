"""`models add` and `job validate` check that a job's model and its challengers fit into the servers' memory together."""

import json
import re
from dataclasses import replace
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

import trilith
from trilith.base.errors import SpecError
from trilith.cli.app import app
from trilith.cluster.coordinator.operations.model_memory import check_model_fits
from trilith.job import load_job, served_memory
from trilith.job.opening.followed_model import challenger_source
from trilith.job.planner import resolve_job_config
from trilith.job.served_memory import ServerMemory, StoredModel, describe_shortage

pytestmark = pytest.mark.system

ROWS = 1_000
# A row has a key of 8 bytes, a weight and 12 bytes of index. With one shard, a replica needs twice its rows.
MODEL_BYTES = 2 * ROWS * 24
GIB = 1 << 30


def write_job(folder, name, **keys):
    file = folder / f"{name}.yaml"
    job = {
        "job": name,
        "source": {"format": "csv", "path": "clicks.csv"},
        "label": {"column": "click"},
        "features": [{"name": "item", "kind": "categorical", "admission": {"after": 1}}],
        "model": {"kind": "logistic"},
        "store": {"url": f"{name}-store"},
        "serve": {"listen": "127.0.0.1:0"},
        "guard": None,
    }
    file.write_text(json.dumps(job | keys))
    return file


def source(folder, name):
    return challenger_source(load_job(folder / f"{name}.yaml"))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Three trained jobs of equal size. The job `live` serves the model `first` too."""
    folder = tmp_path_factory.mktemp("jobs")
    lines = (f"i{n},{n % 2}\n" for n in range(ROWS))
    (folder / "clicks.csv").write_text("item,click\n" + "".join(lines))
    for name in ("live", "first", "second"):
        trilith.Job(write_job(folder, name)).train()
    with trilith.Job(folder / "live.yaml").serve() as loop:
        loop._run.target.add_model(source(folder, "first"), 0.0, new_columns=False)
    return folder


def memory_for(models):
    """Return a memory that holds this many models. A small process gives them a quarter."""
    return int(4 * models * MODEL_BYTES)


def test_models_add_counts_the_served_models_and_the_shards(folder, monkeypatch):
    with trilith.Job(write_job(folder, "live")).serve() as loop:
        target = loop._run.target
        monkeypatch.setattr(served_memory, "memory_limit_bytes", lambda: memory_for(3.2))
        wanted = (
            r"second was not added.*\(live 47 KiB, first 47 KiB, second 47 KiB\), but this machine"
        )
        with pytest.raises(SpecError, match=wanted):
            target.add_model(source(folder, "second"), 0.0, new_columns=False)
        assert [model.name for model in target.models()] == ["live", "first"]

        monkeypatch.setattr(served_memory, "memory_limit_bytes", lambda: memory_for(4.5))
        assert len(target.add_model(source(folder, "second"), 0.0, new_columns=False)) == 3
        target.remove_model("second")


def test_on_a_cluster_the_reservation_or_the_fullest_machine_decides(folder):
    def check(machines, **keys):
        plan = resolve_job_config(load_job(write_job(folder, "live", **keys)))
        heartbeats = [SimpleNamespace(node=node, machine_bytes=memory_for(3)) for node in machines]
        first = plan.follow_model(source(folder, "first"))
        job = SimpleNamespace(
            plan=plan,
            layout=SimpleNamespace(specs=plan.shards),
            store=SimpleNamespace(newest=StoredModel.read(first)),
            fleet=SimpleNamespace(shared_cpu_count=None),
            members=SimpleNamespace(replica_heartbeats=lambda: heartbeats),
        )
        check_model_fits(
            SimpleNamespace(job=job, models=SimpleNamespace(trained_elsewhere=list)), first
        )

    check(["a", "b"])
    with pytest.raises(SpecError, match=r"but b leaves .* run fewer replicas on it"):
        check(["a", "b", "b"])

    check(["a", "b", "b"], cluster={"resources": {"replica": {"memory": memory_for(2.1)}}})
    with pytest.raises(SpecError, match=r"replica\.memory leaves .* set serve\.parts to 2"):
        check(["a"], cluster={"resources": {"replica": {"memory": memory_for(1.9)}}})


def validate(file):
    result = CliRunner().invoke(app, ["job", "validate", str(file), "--no-data"])
    return result.exit_code, re.sub(r"\s+", " ", result.output)


def test_validate_counts_the_stored_challengers_and_its_advice_works(folder):
    cluster = {"resources": {"replica": {"memory": memory_for(1.5)}}}
    code, output = validate(write_job(folder, "live", cluster=cluster))
    assert code != 0
    assert "(live 47 KiB, first 47 KiB)" in output
    assert "raise that memory to 2GiB, set serve.parts to 2" in output

    serve = {"listen": "127.0.0.1:0", "parts": 2}
    assert validate(write_job(folder, "live", cluster=cluster, serve=serve))[0] == 0
    assert validate(write_job(folder, "second", cluster=cluster))[0] == 0


def test_validate_only_warns_about_this_machine_or_an_unreadable_challenger(folder, monkeypatch):
    file = write_job(folder, "live")
    assert "the models need" not in validate(file)[1]

    monkeypatch.setattr(served_memory, "memory_limit_bytes", lambda: memory_for(2))
    code, output = validate(file)
    assert code == 0
    assert "without --cluster, the models need" in output

    moved = (folder / "first-store").rename(folder / "moved")
    try:
        code, output = validate(file)
    finally:
        moved.replace(folder / "first-store")
    assert code == 0
    assert "the memory of model first was not checked" in output


def test_encodings_shrink_a_model_and_serving_processes_share_it(folder):
    def shortage(memory_gib, **keys):
        file = write_job(folder, "large", model={"kind": "fm", "dim": 64}, **keys)
        plan = resolve_job_config(load_job(file))
        rows = {table.name: 10_000_000 for table in plan.shards[0].tables}
        model = StoredModel("large", plan.shards, rows)
        models = [model, replace(model, name="other")]
        return describe_shortage(plan, models, ServerMemory(memory_gib * GIB))

    [enough] = re.findall(r"raise that memory to (\d+)GiB", shortage(8))
    assert shortage(int(enough) - 1) is not None
    assert shortage(int(enough)) is None

    processes = {"listen": "127.0.0.1:0", "processes": 8}
    assert shortage(int(enough), serve=processes) is None
    assert "serve.parts" not in shortage(8, serve=processes)
    assert shortage(8, tables={"default": {"served_as": "float16"}}) is None
