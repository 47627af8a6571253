"""Run the scenarios of tests/torch/ddp_scenarios.py on three ranks, and write each rank's outcomes to a folder.

The ranks are forked from this process, so that PyTorch is imported once for all ranks and scenarios.
"""

from __future__ import annotations

import json
import multiprocessing
import sys
import traceback
import warnings
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from tests.torch import ddp_scenarios

WORLD_SIZE = 3
# Scenarios run in a subgroup without global rank 0, so they fail if a message goes to the default group.
PAIR = [1, 2]
TIMEOUT = timedelta(seconds=60)


def run_rank(rank: int, folder: Path) -> None:
    store = (folder / "rendezvous").as_uri()
    dist.init_process_group("gloo", store, 2 * TIMEOUT, WORLD_SIZE, rank)
    warnings.simplefilter("error", UserWarning)

    outcomes = {}
    for name, scenario in ddp_scenarios.SCENARIOS.items():
        # Each scenario has its own group, so that the messages of a failed one cannot reach the next.
        members = list(range(WORLD_SIZE)) if name in ddp_scenarios.ON_ALL_RANKS else PAIR
        group = dist.new_group(members, TIMEOUT)
        # A scenario without messages could otherwise close the group while another rank is still connecting to it.
        dist.barrier()

        outcomes[name] = "passed"
        if rank in members:
            try:
                scenario(group)
            except BaseException:  # noqa: BLE001  # pytest's failures are not an Exception
                outcomes[name] = traceback.format_exc()
            dist.destroy_process_group(group)
        del group
        (folder / f"{rank}.json").write_text(json.dumps(outcomes))
        dist.barrier()


def main(folder: Path) -> None:
    torch.set_num_threads(1)
    ddp_scenarios.load_kernels()

    context = multiprocessing.get_context("fork")
    ranks = [context.Process(target=run_rank, args=(rank, folder)) for rank in range(WORLD_SIZE)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
    sys.exit(any(process.exitcode for process in ranks))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
