"""The commands treat TFRecord files like the same records in Parquet."""

import gzip
import json
import zlib
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml
from typer.testing import CliRunner

from tests.ingest.sources.tf_examples import tfrecords
from trilith.cli.app import app

pytestmark = pytest.mark.system

RNG = np.random.default_rng(0)
# The first shard has no list with several values.
RECORDS = [
    {
        "click": int(RNG.random() < 0.3),
        "item_id": int(RNG.integers(-20, 20)),
        "picture": RNG.random(3, np.float32).tolist(),
        "price": float(RNG.random(dtype=np.float32)) if n % 7 else None,
        "tags": RNG.choice([*"abcde"], RNG.integers(2 + n // 300)).tolist(),
        "ts": 1_700_000_000 + 60 * (n ^ 3),
    }
    for n in range(900)
]


@pytest.fixture(autouse=True)
def _with_data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("shards").mkdir()
    Path("shards/dataset_info.json").write_text('{"name": "clicks"}')
    for n, compress in enumerate([bytes, gzip.compress, zlib.compress]):
        data = compress(tfrecords(RECORDS[300 * n : 300 * n + 300]))
        Path(f"shards/train.tfrecord-0000{n}-of-00003").write_bytes(data)
    Path("part-0").write_bytes(tfrecords(RECORDS))
    pq.write_table(pa.Table.from_pylist(RECORDS), "log.parquet")


def run(command, fails=False):
    result = CliRunner().invoke(app, command.split())
    assert bool(result.exit_code) == fails, result.output
    return " ".join(result.output.split())


def train(source, fails=False, **keys):
    job = yaml.safe_load(Path("job.yaml").read_text())
    job |= {"source": source, "model": {"kind": "fm"}, "store": None, **keys}
    Path("run.yaml").write_text(json.dumps(job))
    output = run("train run.yaml --digest --no-report --json run.json", fails)
    return output if fails else json.loads(Path("run.json").read_text())


def test_shards_are_drafted_trained_and_scored_like_parquet():
    jobs = [
        json.loads(run(f"init {data} --json"))["job"]
        for data in ("shards", "log.parquet -o b.yaml")
    ]
    assert jobs[0]["features"] == jobs[1]["features"]
    first, second = (train(job["source"] | {"order_by": "ts"}, store=job["store"]) for job in jobs)
    assert (first["examples"], first["digest"]) == (900, second["digest"])
    run("score run.yaml part-0 --out a.csv")
    run("score run.yaml log.parquet --out b.csv")
    assert Path("a.csv").read_text() == Path("b.csv").read_text()
    source = {"format": "tfrecord", "path": "shards/train*"}
    assert train(source, train={"workers": 2, "active_workers": "all"})["examples"] == 900


def test_truncated_file_fails_the_run_which_resumes_once_it_is_complete():
    run("init part-0")
    data = bytearray(Path("part-0").read_bytes())
    data[20] ^= 1
    Path("part-0").write_bytes(data[:-9])
    source, store = {"format": "tfrecord", "path": "part-0"}, {"url": "store"}
    assert "truncated" in train(source, fails=True, store=store)
    Path("part-0").write_bytes(data)
    metrics = train(source, store=store)
    assert metrics["examples"] == 899
    assert '"a wrong checksum": 1' in json.dumps(metrics)
