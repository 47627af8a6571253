"""The `trilith load` command: load-test prediction servers."""

from __future__ import annotations

from dataclasses import replace
from math import ceil
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from trilith.cli.admin.options import parse_seconds
from trilith.cli.exit_codes import Exit, exit_on_error
from trilith.cli.output_files import check_not_input
from trilith.cli.terminal.access_options import AccessOptions, with_access_options  # typer reads it
from trilith.ingest.errors import SourceSpecError

if TYPE_CHECKING:
    from trilith.cli.signals import StopOnSignal
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.client import PredictClient
    from trilith.tools.load.open_loop import LoadSettings, Recording
    from trilith.tools.load.ramp import RampStep
    from trilith.tools.load.synthetic import SyntheticRequests

# Requests are built in advance, so that sending is cheap, and are then reused in a cycle.
# The limit on their number applies only to synthetic ones.
_MOST_REQUESTS = 1_000
_MOST_BYTES = 256 << 20
# The first response of a newly started server may be slow.
_FIRST_S = 30.0


@with_access_options("predict")
def load(
    target: Annotated[list[str], typer.Argument(metavar="HOST:PORT...", help="Servers to test.")],
    rate: Annotated[
        float, typer.Option("--rate", "-r", min=0.01, help="Requests per second.")
    ] = 100.0,
    duration: Annotated[
        str,
        typer.Option("--duration", "-d", metavar="TIME", help="Duration of the test, such as 30s."),
    ] = "10s",
    deadline: Annotated[
        str,
        typer.Option(metavar="TIME", help="Deadline per request, from its scheduled time."),
    ] = "1s",
    callers: Annotated[int, typer.Option(min=1, help="Maximum number of requests in flight.")] = 64,
    arrivals: Annotated[
        Literal["poisson", "even"],
        typer.Option(help="Send at random times (poisson) or at equal intervals (even)."),
    ] = "poisson",
    requests: Annotated[
        str | None,
        typer.Option(
            metavar="FILE|STREAM",
            help="Replay the requests in this log, in a loop, instead of sending synthetic ones.",
        ),
    ] = None,
    candidates: Annotated[int, typer.Option(min=1, help="Items per request.")] = 100,
    shared: Annotated[
        float,
        typer.Option(
            min=0,
            max=1,
            help="Fraction of features in a synthetic request that are shared by all candidates.",
        ),
    ] = 0.5,
    ids: Annotated[
        int, typer.Option(min=1, help="Distinct IDs per feature in synthetic requests.")
    ] = 100_000,
    seed: Annotated[int, typer.Option(min=0, help="Seed for requests and timing.")] = 0,
    retry: Annotated[
        bool, typer.Option("--retry/--no-retry", help="Retry failed requests until the deadline.")
    ] = True,
    ramp: Annotated[
        float | None,
        typer.Option(
            min=1,
            max=100,
            metavar="PERCENT",
            help="Find the highest rate at which this percentage of requests meets --deadline. Starts "
            "at --rate, and tests each rate for --duration.",
        ),
    ] = None,
    report: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Write an HTML report.", dir_okay=False),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as JSON.")] = False,
    *,
    access: AccessOptions,
) -> None:
    """Load-test prediction servers at a given request rate, and report latency.

    Requests are sent on schedule, even if earlier ones are still pending (open loop). Latency is measured
    from the scheduled time, so server stalls are fully counted. The exit code is 1 if any request fails.

    Synthetic requests have a value for every feature. A log for --requests is an impression stream, a file
    with the model's columns (grouped by request_id), or JSON objects with a context and candidates. All
    requests set dry_run, so the server logs no impressions and the job does not train on them.

    \b
    Examples:
      trilith load 127.0.0.1:8500 --rate 200 --duration 30s
      trilith load a:8500 b:8500 --rate 1000 --deadline 100ms --report load.html
      trilith load 127.0.0.1:8500 --requests events/impressions --rate 50
      trilith load 127.0.0.1:8500 --ramp 99 --deadline 50ms
    """
    with exit_on_error("load", as_json=as_json):
        from trilith.cli.load_outcome import print_load_results, write_report
        from trilith.cli.signals import StopOnSignal
        from trilith.serving.client import PredictClient
        from trilith.serving.client.predict_client import RetrySettings
        from trilith.tools.load.open_loop import LoadSettings
        from trilith.tools.load.ramp import best_passing_step
        from trilith.tools.load.synthetic import SyntheticRequests

        if report is not None and report.exists():
            check_not_input(report, Path(), requests)
        settings = LoadSettings(
            rate_per_s=rate,
            duration_s=parse_seconds(duration),
            deadline_s=parse_seconds(deadline),
            callers=callers,
            arrivals=arrivals,
            seed=seed,
        )

        retries = None if retry else RetrySettings(rounds=1)
        with (
            PredictClient(target, retry=retries, token=access.token, tls=access.tls) as client,
            StopOnSignal() as signals,
        ):
            max_requests = (
                _MOST_REQUESTS if ramp else min(_MOST_REQUESTS, ceil(rate * settings.duration_s))
            )
            messages = _build_requests(
                client, requests, SyntheticRequests(candidates, shared, ids), max_requests, seed
            )
            steps = _run_load_tests(client, messages, settings, ramp, signals)

        if not steps:
            raise typer.Exit(signals.exit_code)
        chosen = best_passing_step(steps) or steps[-1]
        if report is not None:
            write_report(report, chosen, target)
        print_load_results(steps, chosen, ramp, as_json=as_json)

    # A step holds if enough of its requests met the deadline: all of them, or the percentage of --ramp.
    if signals.exit_code or not chosen.holds:
        raise typer.Exit(signals.exit_code or Exit.FAILED)


def _build_requests(
    client: PredictClient,
    log: str | None,
    synthetic: SyntheticRequests,
    max_requests: int,
    seed: int,
) -> list[pb.PredictRequest]:
    """Build the load test's requests, at most `max_requests` if synthetic, and send the first as a check."""
    import numpy as np

    from trilith.cli.terminal.console import make_console
    from trilith.tools.load.request_log import read_requests

    with make_console(stderr=True).status("building requests", spinner="line"):
        features = client.get_model(timeout_s=_FIRST_S).features
        if log is None:
            source = synthetic.generate(features, np.random.default_rng(seed))
        else:
            source = read_requests(log, features, synthetic.candidates)

        requests: list[pb.PredictRequest] = []
        total_bytes = 0
        for request in source:
            request.dry_run = True
            requests.append(request)
            total_bytes += request.ByteSize()
            if total_bytes > _MOST_BYTES or (log is None and len(requests) == max_requests):
                break

        if not requests:
            raise SourceSpecError(f"{log} has no requests")
        client.send(requests[0], timeout_s=_FIRST_S)
    return requests


def _run_load_tests(
    client: PredictClient,
    requests: list[pb.PredictRequest],
    settings: LoadSettings,
    target_percent: float | None,
    signals: StopOnSignal,
) -> list[RampStep]:
    """Run one load test, or several at increasing rates. An interrupted rate is left out of the results."""
    from trilith.base.clock import SystemClock
    from trilith.cli.load_outcome import format_progress
    from trilith.cli.terminal.console import make_console
    from trilith.tools.load.open_loop import run_load_test
    from trilith.tools.load.ramp import build_ramp_step, find_max_rate

    clock = SystemClock()
    with make_console(stderr=True).status("", spinner="line") as line:

        def measure_at_rate(rate_per_s: float) -> Recording:
            step_settings = replace(settings, rate_per_s=rate_per_s)
            return run_load_test(
                client,
                requests,
                step_settings,
                clock=clock,
                stop=signals.stop,
                on_progress=lambda now_s, recording: line.update(
                    format_progress(step_settings, now_s, recording)
                ),
            )

        if target_percent is None:
            recorded = measure_at_rate(settings.rate_per_s)
            return [build_ramp_step(settings.rate_per_s, recorded, wanted=1.0)]
        return find_max_rate(
            measure_at_rate, settings.rate_per_s, target_percent / 100, signals.stop
        )
