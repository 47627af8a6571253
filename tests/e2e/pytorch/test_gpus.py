"""Training on simulated GPUs (tests/model/simulated_gpu.py), which only child processes may import."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.e2e.jobs import write_job
from tests.e2e.shop import BEFORE, ITEM, USER, records, shop_job
from trilith.model.models.pytorch.device import Placement
from trilith.ps.dense.slices import join_weights
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.whole_shard import read_shard_pieces

torch = pytest.importorskip("torch", reason="the extra torch is not installed")
SOURCE = {"format": "synthetic", "records": 600, "partitions": 2}


def gpu_model(folder, device="gpu", **arguments):
    shutil.copy(Path(__file__).parents[2] / "model/simulated_gpu.py", folder)
    arguments["log"] = str(folder / "devices.jsonl")
    return {
        "kind": "torch",
        "module": "simulated_gpu:Ranker",
        "device": device,
        "arguments": arguments,
    }


def used_devices(folder):
    return sorted(map(json.loads, set((folder / "devices.jsonl").read_text().splitlines())))


def run_command(folder, *arguments):
    command = [sys.executable, "-m", "trilith", *map(str, arguments)]
    done = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("placement", "name", "gpus", "device", "warning"),
    [
        (Placement(5), None, 3, "cuda:2", None),
        (Placement(1), "cuda", 3, "cuda:1", None),
        (Placement(1), "cuda:0", 3, "cuda:0", None),
        (Placement(1, 0), "cpu", 3, "cpu", None),
        (Placement(1, 0), None, 0, "cpu", None),
        (Placement(5, 1), None, 1, "cuda:0", None),
        (Placement(1, 0), None, 2, "cuda:1", "has not reserved"),
        (Placement(1, 1), None, 0, "cpu", "PyTorch finds none"),
    ],
)
def test_choice_of_a_cuda_device(monkeypatch, placement, name, gpus, device, warning):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: gpus > 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    warnings = []
    assert str(placement.choose_device(torch, name, warnings.append)) == device
    assert [warning in text for text in warnings] == ([True] if warning else [])


@pytest.mark.slow
def test_workers_of_one_process_use_different_gpus(tmp_path):
    train = {"workers": 2, "batch_size": 100}
    job = write_job(tmp_path, source=SOURCE, model=gpu_model(tmp_path), train=train)
    run_command(tmp_path, "train", job)
    assert used_devices(tmp_path) == [["", "gpu:0", None], ["", "gpu:1", None]]


@pytest.mark.slow
def test_trials_use_different_gpus_and_learn_the_model_of_the_cpu(tmp_path):
    """The simulated generators have the CPU's algorithm, so equal seeds give equal masks. The last batch has one example."""
    model = gpu_model(tmp_path, dropout=0.5, name="a")
    job = shop_job(tmp_path, records(201), features=[USER, ITEM, BEFORE], model=model)
    varied = "--vary", "model.device=gpu,cpu", "--vary", "model.arguments.name=a,b"
    run_command(
        tmp_path, "compare", job, *varied, "--processes", 2, "--digest", "--json", "out.json"
    )
    assert used_devices(tmp_path) == [["a", "gpu:0", None], ["b", "gpu:1", None]]
    digests = [
        trial["alone"]["digest"]
        for trial in json.loads((tmp_path / "out.json").read_text())["settings"]
    ]
    assert digests[0]
    assert digests == digests[:1] * 4


@pytest.mark.slow
def test_large_layers_stay_on_the_gpu_and_learn_the_weights_of_the_cpu(tmp_path):
    log = tmp_path / "transfers.json"
    weights = {}
    for device in ("gpu", "cpu"):
        model = gpu_model(tmp_path, device)
        model |= {"module": "simulated_gpu:LargeRanker", "arguments": {"log": str(log)}}
        job = write_job(
            tmp_path,
            source=SOURCE,
            model=model,
            dense={"optimizer": {"kind": "adam"}, "clip_norm": 0.1, "warm_up_steps": 3},
            train={"batch_size": 60, "shards": 2},
            store={"url": str(tmp_path / device), "checkpoint_every": "10m"},
        )
        run_command(tmp_path, "train", job)
        weights[device] = stored_dense_weights(tmp_path / device)

    events = json.loads(log.read_text())
    training = events[events.index("batch") :]
    assert training == ["batch"] * 10 + ["from"]  # the only publication is at the end

    for name, on_cpu in weights["cpu"].items():
        np.testing.assert_allclose(weights["gpu"][name], on_cpu, atol=1e-5, rtol=1e-4, err_msg=name)


def stored_dense_weights(store):
    location = open_location(str(store))
    manifest = CheckpointCatalog(location).newest_intact()
    held = {}
    for chain in manifest.shards:
        for piece in read_shard_pieces(location, manifest, chain):
            held |= {key: delta.weights.copy() for key, delta in piece.dense.items()}
    return join_weights(held)


@pytest.mark.more
def test_tune_uses_all_gpus(tmp_path):
    job = shop_job(tmp_path, records(400), features=[USER, ITEM], model=gpu_model(tmp_path))
    run_command(
        tmp_path,
        "tune",
        job,
        "--search",
        "model.dim=2..16",
        "--trials",
        4,
        "--together",
        2,
        "--processes",
        2,
    )
    assert used_devices(tmp_path) == [["", "gpu:0", None], ["", "gpu:1", None]]
