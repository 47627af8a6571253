"""A program as the documents of 5e68cc3 have it: docs/{python,first-job,events,exploration,cluster}.md. It stays as it is."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

import trilith
from trilith import Tls
from trilith.cluster.admin.client import from_admin
from trilith.serving.client import PredictClient
from trilith.worker.events_service.client import EventsClient

# For servers on other machines.
ENCRYPTED = Tls(ca=Path("ca.crt"))


def price_band(price: Any, category: Any) -> list[str]:
    """price: float64[n], NaN where there is none. category: list of n texts, or None."""
    return [
        f"{name}/{band:.0f}"
        for name, band in zip(category, np.log2(price + 1).round(), strict=True)
    ]


def shop(serve: str, events: str, admin: str) -> dict[str, Any]:
    """A job that learns from what users do with its answers."""
    return {
        "job": "shop",
        "events": {"listen": events},
        "serve": {"listen": serve, "impressions": {"item": "item"}, "uncertainty": True},
        "admin": {"listen": admin},
        "join": {"labels": {"click": {"window": "1s"}}, "lateness": "100ms", "idle": "100ms"},
        "source": {"format": "log", "path": "events/examples"},
        "label": {"column": "click"},
        "computed": {
            "band": {"function": price_band, "of": {"price": "number", "category": "text"}}
        },
        "features": [
            {"name": "user", "kind": "categorical"},
            {"name": "item", "kind": "categorical"},
            {"name": "band", "kind": "categorical"},
        ],
        "model": {"kind": "fm"},
    }


def close_the_loop(serve: str, events: str, admin: str) -> int:
    """Ask, show, say what was clicked, in this process and by clients; how many examples came of it."""
    lamp = {"item": "lamp", "price": 15.0, "category": "light"}
    chair = {"item": "chair", "price": 40.0, "category": "seat"}
    with trilith.Job(shop(serve, events, admin)).serve() as loop:
        answer = loop.predict({"user": 7}, [lamp, chair])
        loop.feedback(answer, item="lamp", action="click")
        learned = loop.wait_for(examples=2).examples
        with trilith.Client(serve, events=events) as client:
            answer = client.predict(
                {"user": 7},
                [lamp, chair],
                explore=trilith.Explore(trilith.Thompson(), places=1),
            )
            low, high = answer.interval(0.8)
            assert (low < answer.probabilities).all()
            assert (answer.probabilities < high).all()
            assert answer.slate is not None
            assert len(answer.slate.candidates) == len(answer.slate.propensities) == 1
            client.feedback(answer, item="lamp", action="click")
        with EventsClient(events) as sender:
            sender.append("clicks", {"user": 7, "item": "lamp", "clicked": 1})
            sender.flush()
        replicas = from_admin(admin)
        with PredictClient(replicas, timeout_s=10.0, hedge_after_s=5.0) as asking:
            found = asking.predict(context={"user": 7}, candidates=[lamp, chair])
            print(found.probabilities, found.unknown_fids)
            print(f"epoch {found.version.shards[0].epoch}, {found.staleness_s:.2f} s old")
            packed = asking.predict_packed({"user": 7}, {"item": ["lamp", "chair"]})
            assert packed.probabilities.shape == (2,)
            explained = asking.explain({"user": 7}, lamp)
            assert {
                contribution.feature for contribution in explained.explanation.contributions
            } >= {"user", "item"}
        return learned


def learn(events: Any) -> tuple[int, float | None]:
    """Train on records that the program gives; how many, and their log loss."""
    band = {"function": price_band, "of": {"price": "number", "category": "text"}}
    job = {
        "job": "bands",
        "label": {"column": "click"},
        "computed": {"band": band},
        "features": [{"name": "band", "kind": "categorical"}],
        "model": {"kind": "logistic"},
    }
    found = trilith.Job(job).train(events)
    return found.examples, found.log_loss
