"""Backtest five public logs whose labels arrive late, and compare one backtest with a real closed loop.

Each log has the time `ts` of the prediction, the time `known` of the label, both in seconds, and a `label`.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow.parquet as pq

from experiments.finding import Effort, Estimate, Finding, Table, each
from experiments.plots import panels, plot_dots
from experiments.served_log import served_predictions
from experiments.streams import data_file
from trilith.base.units import parse_duration

if TYPE_CHECKING:
    import pyarrow as pa


class Log(NamedTuple):
    """A log's description, retraining period and features. Columns that are not `numbers` are IDs."""

    title: str
    delay: str
    period: str
    numbers: str = ""
    clocks: tuple[str, ...] = ()
    zone: str = "UTC"


_HOUR, _WEEKDAY = "hour_of_day", "day_of_week"
LOGS = {
    "video": Log(
        *("Reactions to short videos (KuaiRand-Pure)", "1 hour", "1d"),
        numbers="duration_ms follow_user_num fans_user_num register_days",
        clocks=(_HOUR,),
        zone="Asia/Shanghai",
    ),
    "installs": Log("App installs (TalkingData sample)", "1 hour", "6h", clocks=(_HOUR,)),
    "bank": Log(
        *("Subscriptions (UCI Bank Marketing, synthetic clock)", "1 hour", "4d"),
        numbers="age campaign pdays previous emp_var_rate cons_price_idx cons_conf_idx euribor3m nr_employed",
    ),
    "noshows": Log(
        *("Medical no-shows (Vitória, 2016)", "until the appointment", "3d"),
        numbers="Age lead_days",
        clocks=(_WEEKDAY,),
    ),
    "flights": Log(
        *("Late departures (nycflights13, January to April)", "2 hours", "7d"),
        numbers="distance scheduled temp humid wind_speed precip pressure visib",
        clocks=(_HOUR, _WEEKDAY),
        zone="America/New_York",
    ),
}


# Flights with the same time are sorted by their delay, so the time since the last view reveals the label. A
# replay can use that, but a server cannot count a view before a simultaneous request.
SHUFFLED = "flights, shuffled"
LOGS[SHUFFLED] = LOGS["flights"]._replace(title="The same, with simultaneous flights shuffled")


def records(name: str) -> pa.Table:
    log = pq.read_table(data_file(f"late-labels/{name.partition(',')[0]}.parquet"))
    if name != SHUFFLED:
        return log
    return log.take(np.lexsort([np.random.default_rng(1).random(len(log)), log["ts"].to_numpy()]))


def model_keys(name: str) -> dict[str, Any]:
    """Return the keys that the backtest and the closed loop share."""
    log = LOGS[name]
    features = [
        {"name": column, "kind": "numeric" if column in log.numbers.split() else "categorical"}
        for column in records(name).column_names
        if column not in ("ts", "known", "label")
    ]
    features += [{"name": kind, "kind": kind, "zone": log.zone} for kind in log.clocks]
    model = {"features": features, "statistics": "auto", "model": {"kind": "deepfm"}}
    return {"job": "delayed", **model, "admin": "off", "status_page": "off"}


def backtest(name: str) -> tuple[float, float, float]:
    """Return the log loss of online training, LightGBM's excess over it, and the margin of that excess."""
    job = model_keys(name) | {
        "source": {"format": "parquet", "path": "log.parquet"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "label", "known_at": "known"},
    }
    command = [sys.executable, "-m", "trilith", "backtest", "job.yaml", "--quiet", "--no-report"]
    command += ["--every", LOGS[name].period, "--json", "out.json"]
    with tempfile.TemporaryDirectory(prefix="trilith-delayed-") as folder:
        pq.write_table(records(name), Path(folder, "log.parquet"))
        Path(folder, "job.yaml").write_text(json.dumps(job))
        subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)  # noqa: S603
        result = json.loads(Path(folder, "out.json").read_text())
    methods = {method["name"]: method for method in result["methods"]}
    excess = methods["LightGBM"]["against_online"]["loss"]
    return methods["online"]["loss"], excess["value"], excess["margin"]


def closed_loop(name: str) -> float:
    """Return the log loss of a server's responses after the first period, which a backtest does not score."""
    log = records(name)
    times_s, labels = log["ts"].to_numpy(), log["label"].to_numpy()
    [delay_s] = np.unique(log["known"].to_numpy() - times_s)
    served = served_predictions(model_keys(name), log, int(delay_s))
    losses = -np.log(np.where(labels > 0, served, 1 - served))
    return float(losses[times_s - times_s[0] >= parse_duration(LOGS[name].period)].mean())


def find(effort: Effort) -> Finding:
    import_module("lightgbm")
    names = effort.of(["bank"], list(LOGS), list(LOGS))
    rows, changes = [], []
    for name, (online, excess, margin) in zip(names, each(backtest, names), strict=True):
        served = f"{closed_loop(name):.4f}" if name == SHUFFLED else ""
        trees = Estimate(excess, margin, signed=True)
        log = LOGS[name]
        rows.append((log.title, log.delay, log.period, f"{online:.4f}", trees, served))
        changes.append(Estimate(100 * excess / online, 100 * margin / online, signed=True))
    figure, [axes] = panels(["LightGBM against online training"], "log loss, % higher", height=2.6)
    plot_dots(axes, names, changes)
    headings = ("Log", "Label delay", "Period", "Online", "LightGBM minus online", "Closed loop")
    return Finding([Table(headings, rows)], figure, "blocks of the log, with one seed")
