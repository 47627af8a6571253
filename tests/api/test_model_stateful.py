"""After any sequence of calls, a Model equals a new one that trained on the accepted records in one call."""

import pickle
import shutil
import tempfile
import warnings
from functools import cache
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

import trilith
from tests.api.clicks import clicks, model_of
from tests.api.test_long_running import ctrl_c_in_push, without_labels_from

pytestmark = pytest.mark.system


LOG = clicks(4_000)
ROWS = st.sampled_from([1, 7, 40])
FOREIGN = ["ids/customers.parquet", "ids/user.parquet", "data/notes.txt", "store/notes", "a.py"]


def new_model():
    return model_of(features={"user": "categorical", "item": "categorical"}, batch_size=1)


@cache
def reference(rows):
    """Return the digest, the log loss and the item embeddings of a new model that trained on these rows."""
    model = new_model().fit(LOG.take(list(rows)))
    return model.digest(), model.metrics["log_loss"], model.embeddings("item")


class ModelMachine(RuleBasedStateMachine):
    """The reference is a list of row numbers for the model, and another one for the folder."""

    def __init__(self):
        super().__init__()
        self.folder, self.foreign = Path(tempfile.mkdtemp()), set()
        self.model, self.rows, self.saved, self.next = new_model(), [], [], 0

    def teardown(self):
        shutil.rmtree(self.folder)

    def take(self, count):
        self.rows = [*self.rows, *range(self.next, self.next + count)]
        self.next += count
        return LOG[self.next - count : self.next]

    def assert_holds(self, model, rows):
        digest, log_loss, embeddings = reference(tuple(rows))
        metrics = model.metrics
        assert (model.digest(), metrics["examples"]) == (digest, len(rows))
        assert metrics["log_loss"] == pytest.approx(log_loss)
        return embeddings

    @initialize()
    def start(self):
        self.fit(40)
        self.save()

    @rule(count=ROWS)
    def fit(self, count):
        self.rows = []
        self.model.fit(self.take(count))

    @rule(count=ROWS)
    def partial_fit(self, count):
        self.model.partial_fit(self.take(count))

    @rule()
    def learn_one(self):
        for record in self.take(3).to_pylist():
            self.model.learn_one(record)

    @rule(method=st.sampled_from(["fit", "partial_fit"]), lacks_column=st.booleans())
    def fail(self, method, lacks_column):
        table = LOG[self.next : self.next + 100]
        bad = table.drop_columns("item") if lacks_column else without_labels_from(table, 30)
        with pytest.raises(trilith.TrilithError):
            getattr(self.model, method)(bad)
        with pytest.raises(trilith.RecordsError):
            self.model.learn_one(table.to_pylist()[0], "maybe")

    @rule(count=ROWS)
    def interrupt_and_repeat(self, count):
        table = self.take(count)
        with ctrl_c_in_push(0), pytest.raises(KeyboardInterrupt):
            self.model.partial_fit(table)
        self.model.partial_fit(table)

    @rule()
    def save(self):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", trilith.DataWarning)
            self.model.save(self.folder)
        messages = [
            str(warning.message) for warning in caught if warning.category is trilith.DataWarning
        ]
        if self.saved[:1] == self.rows[:1] and {*self.saved} - {*self.rows}:
            _, file, _, snapshot, _ = messages.pop().split("'")
            self.assert_holds(trilith.load(file, checkpoint=snapshot), self.saved)
        elif {*self.saved} <= {*self.rows}:
            assert not messages
        self.saved = self.rows

    @rule()
    def another_program_trains_the_folder(self):
        own = self.model, self.rows
        self.load()
        self.partial_fit(40)
        self.save()
        self.model, self.rows = own

    @rule()
    def load(self):
        self.model, self.rows = trilith.load(self.folder), self.saved

    @rule()
    def unpickle(self):
        self.model = pickle.loads(pickle.dumps(self.model))  # noqa: S301

    @rule(name=st.sampled_from(FOREIGN))
    def add_foreign_file(self, name):
        (self.folder / name).write_text(name)
        self.foreign.add(name)

    @invariant()
    def equals_the_reference(self):
        embeddings = self.assert_holds(self.model, self.rows)
        assert self.model.embeddings("item").equals(embeddings)
        assert {(self.folder / name).read_text() for name in self.foreign} == self.foreign


TestModel = ModelMachine.TestCase
TestModel.settings = settings(
    max_examples=6, stateful_step_count=20, deadline=None, derandomize=True
)
