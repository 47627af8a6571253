"""One simulated run of a closed loop's records, from their senders to the stream of examples."""

from __future__ import annotations

import logging
import random
import tempfile
import threading
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from xxhash import xxh3_64_hexdigest

from tests.simulation.balance.loop import RestartedJoiner, Service, read_stream, small_and_inline
from tests.simulation.balance.senders import (
    CLICK_WINDOW_US,
    HOUR_US,
    SECOND_US,
    STORED,
    Application,
)
from tests.simulation.run import Outcome
from tests.simulation.scheduler import InvariantError
from trilith.base import crash_points
from trilith.base.clock import ManualClock
from trilith.ingest.joiner.balance import UNACCOUNTED, WAITING, join_balances
from trilith.ingest.joiner.published_counts import read_published_counts
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec

if TYPE_CHECKING:
    from collections.abc import Iterator

BALANCED = "the accepted records equal the sum of their outcomes"
LABELED = "each impression yields one example with its own label"

_START_US = 1_700_000_000 * SECOND_US
# Traffic lasts for two label windows, and then one more second delivers the delayed records.
_OPEN_S = 7
_LABELS = (LabelSpec("click", "click", CLICK_WINDOW_US), LabelSpec("like", "like", SECOND_US))
_POLICIES = (("wait", None), ("two_windows", SECOND_US), ("fake_negatives", None))
# A step reads one chunk, so a second's records need one step for each stream.
_STEPS_A_SECOND = 2


class _KilledError(BaseException):
    pass


def run_balance(seed: int) -> Outcome:
    """Send a seed's traffic through the events service and the joiners, and check where each record ends."""
    rng = random.Random(seed)  # noqa: S311
    counts: Counter[str] = Counter()
    events: list[str] = []
    violation = None
    try:
        with _quiet(), small_and_inline(rng), tempfile.TemporaryDirectory() as folder:
            _simulate(Path(folder), rng, counts, events)
    except InvariantError as error:
        violation = error
        events.append(str(error))
    return Outcome(seed, violation, events, xxh3_64_hexdigest("\n".join(events).encode()), counts)


def _simulate(folder: Path, rng: random.Random, counts: Counter[str], events: list[str]) -> None:
    policy, first_us = rng.choice(_POLICIES)
    remember_us = rng.choice([4 * SECOND_US, HOUR_US])
    spec = JoinSpec(_LABELS, policy, first_us, remember_us, longest_retry_us=SECOND_US)
    parts = rng.choice([1, 1, 1, 2])
    events.append(f"{parts} joiner(s), policy {policy}, remember {remember_us // SECOND_US} s")

    clock = ManualClock(_START_US)
    application = Application(rng, counts, corrects_at_once=policy == "fake_negatives")
    joiners = [RestartedJoiner(folder, spec, clock, part, parts) for part in range(parts)]
    with ExitStack() as stack:
        service = stack.enter_context(closing(Service(folder, spec, clock)))
        for joiner in joiners:
            stack.enter_context(closing(joiner)).restart()

        for second in range(_OPEN_S + 1):
            clock.advance_s(1)
            application.send_second(service.append, clock.now_us(), is_open=second < _OPEN_S)
            if rng.random() < 0.1:
                counts["service restarts"] += 1
                service.restart()
            for joiner in joiners:
                for _ in range(_STEPS_A_SECOND):
                    _step(joiner, rng, counts)
                events += [f"{second} s: {line}" for line in join_balances(joiner.process.counts)]

        for joiner in joiners:
            joiner.restart(follow=False)
            joiner.process.run(threading.Event())

    _check_logs(folder, application)
    _check_outcomes(folder, application, joiners, counts)
    _check_labels(folder, application)


def _step(joiner: RestartedJoiner, rng: random.Random, counts: Counter[str]) -> None:
    """Run one step, during which the joiner may be killed at any crash point."""

    def maybe_kill(point: str) -> None:
        if rng.random() < 0.015:
            raise _KilledError(point)

    crash_points.listeners.append(maybe_kill)
    try:
        joiner.process.process_next_chunk()
    except _KilledError:
        counts["joiners killed"] += 1
        is_killed = True
    else:
        is_killed = False
    finally:
        crash_points.listeners.remove(maybe_kill)

    if is_killed:
        joiner.restart()
    for balance in join_balances(joiner.process.counts):
        if UNACCOUNTED in balance.outcomes:
            raise InvariantError(BALANCED, str(balance))


def _check_logs(folder: Path, application: Application) -> None:
    for sender in (application.impressions, application.actions):
        stored = [record["serial"] for record in read_stream(folder / sender.stream)]
        acknowledged = [record["serial"] for record in sender.stored]
        if stored != acknowledged:
            raise InvariantError(STORED, f"{sender.stream} has {stored}, not {acknowledged}")


def _check_outcomes(
    folder: Path, application: Application, joiners: list[RestartedJoiner], counts: Counter[str]
) -> None:
    """Compare the balances that a server would report with the senders' own records."""
    expected = {
        "impressions": len(application.impressions.stored),
        "actions": len(application.actions.stored),
        "examples": len(read_stream(folder / "examples")),
    }
    published = read_published_counts([joiner.state_folder for joiner in joiners])
    balances = join_balances(published)
    if {balance.kind: balance.accepted for balance in balances} != expected:
        raise InvariantError(BALANCED, f"{[*map(str, balances)]}, but the streams have {expected}")
    for balance in balances:
        if balance.outcomes[WAITING] or UNACCOUNTED in balance.outcomes:
            raise InvariantError(BALANCED, f"after the end of the streams, {balance}")
        counts += {f"{balance.kind} {name}": count for name, count in balance.outcomes.items()}


def _check_labels(folder: Path, application: Application) -> None:
    examples: Counter[tuple[int, str]] = Counter()
    clicks: Counter[tuple[int, str]] = Counter()
    ambiguous: set[tuple[int, str]] = set()
    for record in read_stream(folder / "examples"):
        key = (record.get("page"), record["item"])
        examples[key] += not record.get("corrects")
        clicks[key] += record["click"] or 0
        # An example is written when its impression is read, so without it, the joiner has read the click first.
        next_page = application.next_clicked.get(key)
        if record["click"] and next_page is not None and not examples[next_page, record["item"]]:
            ambiguous.add(key)

    for key, label in application.labels.items():
        allowed = {label, 1} if key in ambiguous else {label}
        if examples[key] != 1 or clicks[key] not in allowed:
            found = f"{examples[key]} example(s) with {clicks[key]} click(s)"
            raise InvariantError(LABELED, f"{key} has {found}, but its label is {label}")


@contextmanager
def _quiet() -> Iterator[None]:
    """Hide the warnings that the simulated faults rightly cause."""
    logging.disable(logging.WARNING)
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)
