"""A closed loop tests other value weights on half of its users, without a second training job."""

import json

import pytest
from typer.testing import CliRunner

import trilith
from tests.conditions import until
from tests.e2e.closed_loop.test_http_loop import records_of
from trilith.cli.app import app
from trilith.serving import model_set
from trilith.serving.client import PredictClient

pytestmark = pytest.mark.system

ITEMS = [{"item": "lamp"}, {"item": "chair"}]
SERVE = {"listen": "127.0.0.1:0", "impressions": {"item": "item"}, "split_by": "user"}
JOB = {
    "job": "shop",
    "source": {"format": "log", "path": "events/examples"},
    "events": {"path": "events", "listen": "127.0.0.1:0"},
    "join": {"labels": {"click": {"window": "1m"}, "buy": {"window": "1m"}}, "idle": "1h"},
    "labels": [{"column": "click"}, {"column": "buy", "given": "click"}],
    "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
    "model": {"kind": "deepfm"},
    "store": {"url": "store"},
    "admin": {"listen": "127.0.0.1:0"},
    "serve": SERVE | {"value": {"click": 1, "buy": 10}},
}
START_US = 1_700_000_000_000_000


@pytest.mark.parametrize("processes", [None, 2])
def test_a_challenger_with_other_weights_is_compared_by_value_and_promoted(
    tmp_path, monkeypatch, processes
):
    def write(name, **keys):
        job = JOB | {"job": name} | keys
        job["serve"] = job["serve"] | {"processes": processes}
        (tmp_path / name).write_text(json.dumps(job))
        return str(tmp_path / name)

    def run(*arguments):
        return CliRunner().invoke(app, [*arguments, "-t", loop.admin_address])

    def listed(key):
        return [model[key] for model in json.loads(run("models", "list", "--json").stdout)]

    def visit(user, at_us):
        """Users always click, and buy only from the challenger."""
        response = loop.predict({"user": user}, ITEMS, places=1, event_ts_us=at_us)
        item = ITEMS[response.slate.candidates[0]]["item"]
        for action in ["click", "buy"][: 1 + (response.model == "other")]:
            loop.feedback(response.request_id, item, action=action, event_ts_us=at_us + 1)
        assert (response.values < 0).all() == (response.model == "other")
        return response.model

    with trilith.Job(write("shop")).serve() as loop:
        serve = SERVE | {"value": {"buy": -1}}
        wider = write("wider", serve=serve, model={"kind": "deepfm", "dim": 3})
        assert "differs in model" in " ".join(run("models", "add", wider).output.split())
        added = run("models", "add", write("other", serve=serve), "--share", "50%")
        assert added.exit_code == 0, added.output
        with PredictClient(loop.address) as client:
            until(lambda: len(client.get_model().models) == 2)
        models = [visit(n % 100, START_US + n) for n in range(200)]
        assert models[:100] == models[100:]
        loop.flush()
        until(lambda: len(records_of(tmp_path / "events/impressions")) == 200)
        visit(0, START_US + 600_000_000)  # ends the windows
        counts = [models.count("shop"), models.count("other")]
        until(lambda: [value and value["requests"] for value in listed("value")] == counts)
        value = listed("value")[1]
        assert [value[key] for key in ("per_request", "difference", "margin")] == pytest.approx(
            [11, 10, 0]
        )
        assert value["labels"] == pytest.approx({"click": 1, "buy": 1})
        assert listed("pending_requests") == [0, 0]
        assert "+10" in run("models", "list").output
        overall = pytest.approx(1 + 10 * counts[1] / 200)
        until(lambda: loop.progress.loop.get("loop_value_per_request") == overall)
        until(lambda: run("promote", "other").exit_code == 0)
        assert loop.predict({"user": models.index("shop")}, ITEMS).model == "other"
    # A restart serves the promoted weights from the first request, and does not wait for this timeout.
    monkeypatch.setattr(model_set, "_LIVE_FIRST_S", 1e9)
    with trilith.Job(write("shop")).serve() as loop:
        assert loop.predict({"user": 0}, ITEMS).model == "other"
