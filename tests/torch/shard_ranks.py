"""Run functions of tests/torch/shard_scenarios.py on several ranks, and collect each rank's outcomes.

The ranks are forked from one process, so that PyTorch is imported once for all ranks and scenarios.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import traceback
import warnings
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from tests.torch import shard_scenarios

ROOT = Path(__file__).parents[2]
LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
TIMEOUT = timedelta(seconds=180)


def run_scenarios(store, names, world_size):
    """Return the outcomes of each scenario by rank. An outcome is "passed", a traceback or the errors of an exit."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", __name__, store, folder, str(world_size), *names]
        ranks = subprocess.run(
            command,
            cwd=ROOT,
            env=os.environ | LOOPBACK,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
        )
        files = [Path(folder, f"{rank}.json") for rank in range(world_size)]
        outcomes = [json.loads(file.read_text()) if file.exists() else {} for file in files]

    exited = f"the rank has exited:\n{ranks.stderr}"
    return {name: [by_name.get(name, exited) for by_name in outcomes] for name in names}


def run_rank(store, folder, world_size, names, rank):
    warnings.simplefilter("error", UserWarning)
    outcomes = {}
    for name in names:
        # Each scenario has its own group, so that the messages of a failed one cannot reach the next.
        dist.init_process_group("gloo", (folder / name).as_uri(), TIMEOUT, world_size, rank)
        try:
            getattr(shard_scenarios, name)(store)
            dist.barrier()
            outcomes[name] = "passed"
        except BaseException:  # noqa: BLE001  # pytest's failures are not an Exception
            outcomes[name] = traceback.format_exc()
        (folder / f"{rank}.json").write_text(json.dumps(outcomes))
        dist.destroy_process_group()


def main(store, folder, world_size, *names):
    torch.set_num_threads(1)
    arguments = (store, Path(folder), int(world_size), names)
    context = multiprocessing.get_context("fork")
    ranks = [
        context.Process(target=run_rank, args=(*arguments, rank)) for rank in range(int(world_size))
    ]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()


if __name__ == "__main__":
    main(*sys.argv[1:])
