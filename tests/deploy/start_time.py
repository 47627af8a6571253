"""Seconds from the start of the image that test_running.py built last until it answers, and of processor until it is ready.

python -m tests.deploy.start_time
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
from collections import defaultdict
from pathlib import Path

from tests.deploy.containers import site_of
from tests.deploy.image import last_built
from tests.deploy.recipes import compose_recipe


def _train_container(container) -> None:
    """From what it has shown: the next one has a model to read then."""
    web, requested = container.machine.web("predict"), {"candidates": [{"item": "lamp"}]}

    def respond() -> list[float]:
        return web.send_unchecked("/v1/predict", requested).body["probabilities"]

    first = respond()
    container.until(lambda: respond() != first)


def main() -> None:
    """Each round: a container on an empty volume, one beside it, and one after both have ended."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    took_s = defaultdict(list)
    for _ in range(parser.parse_args().rounds):
        with tempfile.TemporaryDirectory() as folder, site_of(last_built(), Path(folder)) as site:
            for cases in (("from nothing", "beside another"), ("from its store",)):
                running = []
                for case in cases:
                    running.append(site.start(compose_recipe()))
                    for path in ("/healthz", "/readyz"):
                        took_s[case, path].append(running[-1].answers(path))
                    took_s[case, "processor"].append(sum(running[-1].process.cpu_times()[:2]))
                    _train_container(running[-1])
                for container in reversed(running):
                    container.stop()
    for (case, path), times_s in took_s.items():
        spread = f"{min(times_s):.2f} to {max(times_s):.2f}"
        print(f"{case:15} {path:9} median {statistics.median(times_s):.2f} s ({spread})")


if __name__ == "__main__":
    main()
