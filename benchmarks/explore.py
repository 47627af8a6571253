"""Compare the latency of exploring and plain requests with 50 candidates, as a client sees it.

    python -m benchmarks.explore JOB.yaml --item COLUMN

The job needs uncertainty estimates. Use a copy of it, because it logs and trains on the synthetic requests.
"""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.harness import Options, finish, medians, seconds
from benchmarks.served_job import serving
from trilith.serving.client import PredictClient
from trilith.serving.exploration.policies import Explore, Thompson, Ucb

CANDIDATES, PLACES = 50, 3
REQUESTS: dict[str, dict[str, Any]] = {
    "plain": {},
    "places": {"places": PLACES},
    "thompson": {"explore": Explore(Thompson(), PLACES)},
    "ucb": {"explore": Explore(Ucb(), PLACES)},
}


def main() -> None:
    """Serve the job, send each kind of request in turn, and print the ratios of the median latencies."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("job", type=Path)
    parser.add_argument("--item", default="item", help="the column in which the candidates differ")
    parser.add_argument("--rounds", type=int, default=3_000)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results to this file")
    given = parser.parse_args()
    rng, rounds = np.random.default_rng(0), []
    candidates = [{given.item: item} for item in range(CANDIDATES)]
    with serving(given.job) as (_, address), PredictClient(address, timeout_s=60.0) as client:
        columns = [feature for feature in client.get_model().features if feature.name != given.item]
        for _ in range(given.rounds):
            context = {
                feature.name: int(rng.integers(10))
                for feature in columns
                if not feature.multi_valued
            }
            predict = partial(client.predict, context, candidates)
            order = rng.permutation([*REQUESTS]).tolist()
            rounds.append({name: seconds(predict, **REQUESTS[name]) for name in order})
    took_s = medians(rounds)
    plain_s = took_s.pop("plain")
    ratios = {f"{name}_vs_plain": took_s[name] / plain_s for name in sorted(took_s)}
    finish(Options(quick=False, json=given.json), {"plain_ms": 1e3 * plain_s, **ratios})


if __name__ == "__main__":
    main()
