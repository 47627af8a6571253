"""Stop processes for seconds to minutes at random instants, and wake them: no length of hang changes what is learned.

make test-slow has one process of a few kinds hang for seconds; more kinds, hangs of up to two minutes, and kills beside them with
TRILITH_FAULTS=1 (make faults).
"""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.faults import hung
from tests.faults.hanging import Hangs, run_concurrently
from tests.faults.joining import SPECS
from tests.seeds import seed_of

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

ALL = "TRILITH_FAULTS" in os.environ
# Of each run, and how long the longest takes.
HANGS, LONGEST_S = (12, 120.0) if ALL else (1, 8.0)


@pytest.mark.slow
@pytest.mark.timeout(3_600 if ALL else 300)
def test_hangs_of_any_length_do_not_change_the_trained_model(
    tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    seed = seed_of()
    print(f"seed {seed}")
    runs: dict[str, Callable[[Hangs], None]] = {"answering processes": hung.check_serving}

    def add(name: str, run: Callable[..., None], *args: object) -> None:
        folder = tmp_path / name.replace(" ", "-")
        folder.mkdir()
        runs[name] = lambda hangs: run(folder, hangs, *args)

    for number in range(2 if ALL else 1):
        add(f"events service {number}", hung.append)
        add(f"training fm {number}", hung.train, "fm")
        if ALL:
            add(f"training counting {number}", hung.train, "counting")
            add(f"closed loop {number}", hung.learn_from_visitors)
            add(f"history then live {number}", hung.check_history_switch)
    for policy in SPECS if ALL else ["wait"]:
        add(f"joiner {policy}", hung.join, policy)
    seeds = np.random.SeedSequence(seed).spawn(len(runs))
    hangs = {
        name: Hangs(np.random.default_rng(own), HANGS, LONGEST_S)
        for name, own in zip(runs, seeds, strict=True)
    }
    try:
        run_concurrently({name: partial(run, hangs[name]) for name, run in runs.items()})
    finally:
        for name, hang in hangs.items():
            print(f"{name}: {len(hang.done)} hangs, {', '.join(f'{s:.0f}' for s in hang.done)} s")
    record_property("hangs", sum(len(hang.done) for hang in hangs.values()))
