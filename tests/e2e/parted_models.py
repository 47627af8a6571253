"""Jobs whose servers have two parts, and traffic whose responses are compared with `trilith score`."""

import csv
import io
import json
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from tests.cluster.recipes import run
from tests.conditions import until
from tests.e2e.jobs import job_text
from tests.e2e.served_models import DEADLINE_S
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.client import PredictClient
from trilith.serving.client.service_client import RetrySettings

if TYPE_CHECKING:
    from pathlib import Path

# The traffic comes from the other users, so this one can be deleted at any time.
DELETED_USER = 0
USERS = range(9)
ITEMS = [{"item": item, "shelf": item % 3} for item in range(12)]
SERVE = {
    "listen": "127.0.0.1:0",
    "sync_interval": "50ms",
    "notice": "0s",
    "parts": 2,
    "lookup": ["user"],
}


def categorical(*names):
    return [{"name": name, "kind": "categorical"} for name in names]


class Job(NamedTuple):
    """A job with its own log and store."""

    file: Path

    @classmethod
    def write(cls, folder, name, **keys):
        job = cls(folder / f"{name}.yaml")
        defaults = {
            "job": name,
            "source": {"format": "jsonl", "path": f"{name}.jsonl"},
            "label": {"column": "click"},
            "features": categorical("user", "item", "shelf"),
            "serve": SERVE,
            "store": {"url": name},
        }
        job.file.write_text(job_text(**defaults | keys))
        return job

    @property
    def store(self):
        return self.file.with_suffix("")

    @property
    def source(self):
        return ModelSource("", self.file.read_text(), self.file.name, str(self.file.parent))

    def train(self, seed):
        """Append records to the log, train on them, and return the model's scores."""
        rng = np.random.default_rng(seed)
        with self.file.with_suffix(".jsonl").open("a") as log:
            for user, item, click, buy in rng.integers((9, 12, 2, 2), size=(600, 4)).tolist():
                print(
                    json.dumps({"user": user, **ITEMS[item], "click": click, "buy": buy}), file=log
                )
        trained = run("train", self.file, "--quiet", "--no-report")
        assert trained.exit_code == 0, trained.output
        return self.scores()

    def scores(self):
        """Return `trilith score` for each user and item, as float[users, items]."""
        records = self.file.with_name("scored.jsonl")
        lines = (json.dumps({"user": user, **item}) + "\n" for user in USERS for item in ITEMS)
        records.write_text("".join(lines))
        scored = run("score", self.file, records, "--out", "-")
        assert scored.exit_code == 0, scored.output
        _, *rows = csv.reader(io.StringIO(scored.stdout))
        return np.array([float(row[1]) for row in rows]).reshape(len(USERS), len(ITEMS))


class Traffic:
    """The responses so far, each as the label of the scores that it equals."""

    def __init__(self):
        self.labels = []
        self.errors = []

    def next(self, count):
        """Wait for responses to `count` new requests, and return their labels."""
        start = len(self.labels) + 1  # one request may be in flight
        self._wait(lambda: len(self.labels) >= start + count)
        return self.labels[start : start + count]

    def wait_for(self, label):
        start = len(self.labels)
        self._wait(lambda: label in self.labels[start:])

    def _wait(self, holds):
        until(lambda: self.errors or holds(), lambda: f"the responses were {self.labels[-20:]}")
        self.check()

    def check(self):
        if self.errors:
            raise self.errors[0]


@contextmanager
def checked_traffic(addresses, scores, rounds=1):
    """Send requests meanwhile. Fail if one fails, or if its response equals none of the model's scores.

    scores: By label, which is a model's name and, after a space, any description of its version.
    rounds: How often the client tries each server. Further rounds can hide a failed request.
    """
    traffic = Traffic()
    done = threading.Event()

    def label_of(response, user):
        for label, expected in scores.items():
            is_equal = np.allclose(response.probabilities, expected[user], rtol=0, atol=2e-6)
            if is_equal and label.split()[0] == response.model:
                return label
        raise AssertionError(f"wrong response of {response.model}: {response.probabilities}")

    def send(client):
        while not done.wait(0.002):
            number = len(traffic.labels)
            user = USERS[1 + number % (len(USERS) - 1)]
            try:
                response = client.predict({"user": user}, ITEMS, request_id=str(number))
                traffic.labels.append(label_of(response, user))
            except Exception as error:  # noqa: BLE001  # the test reports it
                traffic.errors.append(error)
                return

    retry = RetrySettings(rounds)
    with PredictClient(addresses, timeout_s=DEADLINE_S, retry=retry) as client:
        thread = threading.Thread(target=send, args=(client,))
        thread.start()
        try:
            yield traffic
        finally:
            done.set()
            thread.join()
    traffic.check()


def assert_user_is_deleted(client, model, trained_scores):
    """Check that a model has lost the embedding of DELETED_USER, and of nobody else."""
    lookup = client.lookup("user", list(USERS), model=model)
    assert lookup.found.tolist() == [user != DELETED_USER for user in USERS]
    response = client.predict({"user": DELETED_USER}, ITEMS, model=model)
    assert not np.allclose(response.probabilities, trained_scores[DELETED_USER], rtol=0, atol=1e-5)
