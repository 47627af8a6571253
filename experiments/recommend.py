"""Compare the top 10 of the recommender, at its defaults, with tuned baselines and published results.

Each log is replayed in time order, and a request precedes the event that it should predict. `--only` selects logs and
methods. Responses are cached until the log or the code changes.
"""

from __future__ import annotations

import hashlib
import sys
import time
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

import trilith
from experiments.finding import Effort, Estimate, Finding, Table, UnknownPartError
from experiments.interaction_logs import K, file_of, gains, read_log
from experiments.plots import panels, plot_dots
from experiments.recommend_baselines import Baselines

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from experiments.interaction_logs import Log, Requests
    from trilith.base.arrays import F64, I64

    # The NDCG of each request, by log and method.
    Results = Mapping[str, Mapping[str, F64]]

LOGS = {
    "globo": "Globo",
    "yoochoose": "Yoochoose",
    "beauty": "Beauty",
    "ml1m-half": "MovieLens",
    "tweetings": "MovieTweetings",
    "beauty-loo": "Beauty",
    "ml1m-loo": "MovieLens 1M",
}
METHODS = {
    "popular": "recently popular",
    "als": "ALS",
    "ease": "EASE",
    "rules": "live item-to-item rules",
    "trilith": "Trilith",
}
# HR@10 and NDCG@10 over all items. The evidence page names the sources.
PUBLISHED = {
    "SASRec, published": {"beauty-loo": ("0.061", "0.032"), "ml1m-loo": ("0.285", "0.160")},
    "HSTU, published": {"ml1m-loo": ("0.310", "0.172")},
}
_LEAVE_LAST_OUT_METHODS = ("popular", "rules", "trilith")
_ENGINE = (
    "api",
    "base",
    "engine",
    "ingest",
    "job",
    "model",
    "ps",
    "recommend",
    "serving",
    "worker",
)


def trilith_top(log: Log, requests: Requests) -> I64:
    """Return Trilith's top items. Events that precede a request but are not trained on are its session."""
    times_us = (log.times_s * 1e6).astype(np.int64)
    table = pa.table({"user": log.users, "item": log.items, "time": times_us})
    model = trilith.Model(
        "recommender",
        user="user",
        item="item",
        repeats=log.repeats,
        time={"column": "time", "unit": "us"},
    )
    top, done = np.full((len(requests.events), K), -1), 0
    for row, event, trained in zip(top, *requests, strict=True):
        if trained > done:
            model.partial_fit(table.slice(done, trained - done))
            done = trained
        past = log.history(event)
        best = model.recommend(
            int(log.users[event]),
            K,
            session=log.items[past[past >= trained][::-1]].tolist(),
            exclude=log.excluded(event).tolist(),
            include_had=True,
        )
        row[: len(best.items)] = [int(item) for item in best.items]
    return top


@cache
def _code_version(*, of_trilith: bool) -> bytes:
    here, package = Path(__file__), Path(trilith.__file__).parent
    files = [here.with_name("interaction_logs.py")]
    if of_trilith:
        files += [
            here,
            *sorted(path for name in _ENGINE for path in (package / name).rglob("*.py")),
        ]
    else:
        files.append(here.with_name("recommend_baselines.py"))
    return hashlib.sha256(b"".join(path.read_bytes() for path in files)).digest()


def _measure(name: str, methods: Sequence[str], effort: Effort) -> dict[str, F64]:
    """Return the NDCG of each test request by method, from cached responses if there are any."""
    log, fits = read_log(name), effort.of(1, 5, 20)
    tuning = log.tuning_requests().sliced(slice(None, None, effort.of(20, 1, 1)))
    test = log.test_requests().sliced(slice(None, None, effort.of(50, 1, 1)))
    # A replay calls partial_fit before each request, so Trilith gets only the requests that are scored.
    scored = slice(None, None, 1 if log.is_leave_last_out else effort.of(1, 2, 1))
    baselines = cache(lambda: Baselines(log, tuning, test, fits))
    inputs = (
        file_of(name).read_bytes() + repr((fits, len(tuning.events), len(test.events))).encode()
    )
    found = {}
    for method in methods:
        is_ours = method == "trilith"
        key = hashlib.sha256(inputs + _code_version(of_trilith=is_ours)).hexdigest()
        file, began_s = effort.cache / f"{name}.{method}.{key[:16]}.npz", time.process_time()
        if not file.exists():
            if is_ours:
                top, settings = trilith_top(log, test.sliced(scored)), "defaults"
            else:
                top, settings = getattr(baselines(), method)()
            file.parent.mkdir(parents=True, exist_ok=True)
            np.savez(partial := file.with_suffix(".partial.npz"), top=top, settings=settings)
            partial.replace(file)
        with np.load(file) as stored:
            top, settings = stored["top"], str(stored["settings"])
        found[method] = gains(log, test.sliced(scored), top if is_ours else top[scored])
        print(
            f"  {name:11}{method:8} HR@{K} {(found[method] > 0).mean():.4f}  NDCG@{K} "
            f"{found[method].mean():.4f}  {time.process_time() - began_s:3.0f} CPU s  {settings}",
            file=sys.stderr,
            flush=True,
        )
    return found


def mean_with_interval(values: Any, *, signed: bool = False) -> Estimate:
    """Return the mean of a value for each request, with its 95% interval."""
    margin = 1.96 * np.std(values, ddof=1) / np.sqrt(len(values))
    return Estimate(float(np.mean(values)), float(margin), 3, signed)


def _replay_table(results: Results, methods: Sequence[str], metric: str) -> Table:
    columns = []
    for found in results.values():
        own = {
            name: np.sign(values) if metric == "HR" else values for name, values in found.items()
        }
        column = [mean_with_interval(own[name]) for name in methods]
        if (ours := own.pop("trilith", None)) is not None and own:
            column.append(mean_with_interval(ours - max(own.values(), key=np.mean), signed=True))
        columns.append(column)
    names = [*(METHODS[name] for name in methods), "Trilith minus the best baseline"]
    headings = (f"{metric}@{K}", *(LOGS[name] for name in results))
    return Table(headings, list(zip(names, *columns, strict=False)))


def _leave_last_out_table(results: Results, methods: Sequence[str]) -> Table:
    rows: list[list[Any]] = [
        [name, *(cell for log in results for cell in known.get(log, ("", "")))]
        for name, known in PUBLISHED.items()
    ]
    for name in methods:
        columns = [
            values for found in results.values() for values in (found[name] > 0, found[name])
        ]
        rows.append(
            ["popular" if name == "popular" else METHODS[name], *map(mean_with_interval, columns)]
        )
    headings = [heading for log in results for heading in (f"{LOGS[log]}, HR@{K}", f"NDCG@{K}")]
    return Table(("leave-last-out", *headings), rows)


def find(effort: Effort) -> Finding:
    if unknown := [name for name in effort.only if name not in LOGS | METHODS]:
        raise UnknownPartError(f"--only: unknown {unknown[0]}; use {', '.join(LOGS | METHODS)}")
    usual = ["yoochoose", "beauty-loo"] if effort.size == "quick" else list(LOGS)
    logs = [name for name in LOGS if name in effort.only] or usual
    methods = [name for name in METHODS if name in effort.only] or list(METHODS)
    few = [name for name in methods if name in _LEAVE_LAST_OUT_METHODS]
    _code_version(of_trilith=True)  # before a long run, during which files may be edited
    replayed = {name: _measure(name, methods, effort) for name in logs if "-loo" not in name}
    last_out = {name: _measure(name, few, effort) for name in logs if "-loo" in name}
    tables = [_replay_table(replayed, methods, metric) for metric in ("HR", "NDCG") if replayed]
    tables += [_leave_last_out_table(last_out, few)] if last_out else []
    hits = {
        f"{LOGS[log]}: {METHODS[name]}": mean_with_interval(values > 0)
        for log, found in (replayed or last_out).items()
        for name, values in found.items()
    }
    figure, [axes] = panels([""], f"HR@{K}; higher is better", height=1 + 0.2 * len(hits))
    plot_dots(axes, list(hits), list(hits.values()))
    return Finding(tables, figure, "the test requests")
