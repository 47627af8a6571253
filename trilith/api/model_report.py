"""The metrics of a Model, as a dict, a table and an HTML page."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pyarrow as pa
import yaml

from trilith.api.model_keys import model_kind
from trilith.job.schema.secret_keys import without_secrets
from trilith.model.assembly.event_time import OffsetClock
from trilith.tools.report.outcome import run_results
from trilith.tools.report.page import render_page
from trilith.tools.report.run import Run
from trilith.tools.report.run_page import build_run_report

if TYPE_CHECKING:
    from trilith.api.model_keys import Keys
    from trilith.engine.engine import Engine

# The members of `trilith train --json` that describe a run rather than a model.
_OF_A_RUN = frozenset(
    {"job", "recipe", "windows", "elapsed_s", "examples_before", "examples_per_s"}
)
# The metrics of parallel training, which the report of a Model leaves out.
_OF_WORKERS = {"batches_dropped", "batches_behind", "gradient_delay", "event_time_spread_s"}


class ModelReport:
    """An engine's metrics at one moment. See Model.metrics, Model.history and Model.report."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._outcome = run_results(
            engine.spec.name, engine.progress(), engine.ledger.metrics, None
        )

    def metrics(self) -> dict[str, Any]:
        return {key: value for key, value in self._outcome.items() if key not in _OF_A_RUN}

    def history(self) -> pa.Table:
        windows = self._outcome["windows"]
        clock = self._engine.spec.examples.event_time

        # The bounds of a window are times, or record numbers if the model has no time column.
        unit_us = 1
        bound_type: pa.DataType = pa.timestamp("us", "UTC")
        if isinstance(clock, OffsetClock):
            unit_us = clock.step_us
            bound_type = pa.int64()
        bounds: dict[str, Any] = {
            name: pa.array([window.pop(f"{name}_us") // unit_us for window in windows], bound_type)
            for name in ("begin", "end")
        }

        # Every other member of any window becomes a column.
        names = dict.fromkeys(name for window in windows for name in window)
        return pa.table(bounds | {name: [window.get(name) for window in windows] for name in names})

    def page(self, settings: Keys) -> str:
        engine = self._engine
        metrics = self.metrics()
        clock = engine.spec.examples.event_time
        run = Run(
            name=engine.spec.name,
            metrics=engine.ledger.metrics,
            final=engine.progress(),
            history=(),
            job_text=yaml.safe_dump(
                without_secrets(settings), sort_keys=False, default_flow_style=None
            ),
            record_us=clock.step_us if isinstance(clock, OffsetClock) else None,
        )
        shown = {key: metrics[key] for key in metrics if key not in _OF_WORKERS}
        subtitle = f"{model_kind(settings)}, trained on {metrics['examples']:,} examples"
        return render_page(build_run_report(run, shown, subtitle=subtitle))
