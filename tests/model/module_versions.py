"""Versions of a job with a PyTorch module, whose weights are converted from one to the next."""

from __future__ import annotations

import json
import re
import zlib
from dataclasses import replace

import numpy as np
import pytest

from trilith.job import load_job
from trilith.job.model_spec import TrainedModel
from trilith.job.spec_builder import build_spec
from trilith.model.models.pytorch.module import persistent_buffers
from trilith.ps.dense.store import DenseStore
from trilith.ps.store.changes.compatibility import find_incompatibilities
from trilith.ps.store.changes.dense_fit import DenseFit, PartNames
from trilith.ps.store.changes.module_change import module_change
from trilith.ps.store.description import describe_model

torch = pytest.importorskip("torch")

# A name's first letter gives its kind. An uppercase name is the lowercase feature, renamed.
FEATURES = "item c1 c2 c3 n1 n2 s1 s2"
REPLACED = "item c2 c3 c4 n2 n3 s2 s3"


def feature(name, last):
    column = name.lower()
    keys = {"name": name, "column": column}
    if name[0] == "n":
        return keys | {"kind": "numeric"}
    if name[0] == "s":
        return keys | {"kind": "sequence", "of": "item", "last": last}
    keys |= {"table": "wide"} if name[0] == "w" else {}
    return keys | {"kind": "categorical", "slot": 20 if name == "item" else int(name[1])}


class Version:
    """A job's module, with random weights or with those converted from an earlier version."""

    def __init__(
        self,
        folder,
        module,
        names=FEATURES,
        *,
        old=None,
        last=4,
        reset=(),
        labels="click",
        **arguments,
    ):
        self.folder, self.module, self.arguments = folder, module, arguments
        self.labels = labels.split()
        self.columns = set(names.lower().split())
        path = f"tests.model.changing_modules:{module}"
        keys = {
            "job": "changing",
            "source": {"format": "parquet", "path": "data"},
            "features": [feature(name, last) for name in names.split()],
            "model": {"kind": "torch", "module": path, "dim": 4, "arguments": arguments},
            "dense": {"optimizer": {"kind": "adam"}},
            "tables": {"wide": {"dim": 6}} if "w" in names else {},
        }
        columns = [{"column": label} for label in self.labels]
        keys |= {"labels": columns} if len(columns) > 1 else {"label": columns[0]}
        if module == "Retrieval":
            keys["serve"] = {"recommend": {"item": "item"}}
        (folder / "job.yaml").write_text(json.dumps(keys))
        spec = build_spec(load_job(folder / "job.yaml"))
        self.spec = spec.with_stored_model(TrainedModel(old.description)) if old else spec
        self.description, self.old = describe_model(self.spec.shards), old
        self.dense = DenseStore(self.spec.shards[0].dense, 0).export()
        if old is None:
            self._imitate_training()
            return

        self.problems = "\n".join(find_incompatibilities(old.description, self.description, reset))
        self.plan = module_change(old.description, self.description, reset)
        self.notes = "\n".join(self.plan.notes)
        if not self.problems:
            parts = PartNames(old.description.features, self.description.features, reset)
            fit = DenseFit(old.description, self.spec.shards, parts, self.plan)
            self.dense |= fit.convert({n: v for n, v in old.dense.items() if n not in reset})

    def _imitate_training(self):
        rng = np.random.default_rng(0)
        for name, value in self.dense.items():
            if not name.startswith("buffer."):
                value.weights[:] += rng.uniform(-0.2, 0.2, value.weights.shape)
                value.state[:] = rng.random(value.state.shape)
            elif "running_" in name:
                value.weights[:] += rng.uniform(0, 0.2, value.weights.shape)
                value.weights[0] = 1

    def as_earlier_release(self, *, has_trace=True):
        """Remove the details of the trace and the values of constant buffers, which were not always stored."""
        operations = zlib.decompress(self.description.trace)
        operations = re.sub(rb', "buffer": [^}]*', b"", operations)
        trace = zlib.compress(operations) if has_trace else b""

        self.dense = {name: value for name, value in self.dense.items() if ".." not in name}
        for name, value in self.dense.items():
            if name.startswith("buffer.") and "running_" not in name:
                value.weights[:] = 0

        dense = {name: self.description.dense[name] for name in self.dense}
        self.description = replace(self.description, trace=trace, dense=dense)
        return self

    def change(self, names=FEATURES, module=None, **more):
        return Version(self.folder, module or self.module, names, old=self, **self.arguments | more)

    def predict(self, silent=()):
        """Return the logits of fixed examples, and keep the module that computed them."""
        variables = self.spec.make_model().core.variables
        spec, self.layers = variables.spec, variables.spec.create_module()
        state = variables.state_arrays({name: value.weights for name, value in self.dense.items()})
        for tensor, values in zip(
            [*self.layers.parameters(), *persistent_buffers(self.layers).values()],
            state,
            strict=True,
        ):
            tensor.data = torch.tensor(values)
        arrays = spec.synthetic_inputs(16)
        for name in (*spec.shapes.dims, *spec.shapes.numbers):
            rng = np.random.default_rng([*name.lower().encode()])
            values, *lengths = spec.feature_arrays(arrays, name)
            values[:] = 0
            if lengths:
                lengths[0][:], values = 3 * (name not in silent), values[:, :3]
            values += rng.normal(0, 0.5, values.shape) * (name.lower() not in silent)
        return spec.logits(self.layers, [*map(torch.from_numpy, arrays)])

    def assert_predicts_as_before(self, silent=()):
        """By default, the added inputs are not silent here, because they must not hurt at once."""
        assert not self.problems, self.problems
        expected = self.old.predict(self.old.columns - self.columns)
        actual = self.predict(silent)

        for label in {*self.labels} & {*self.old.labels}:
            before = expected[:, self.old.labels.index(label)]
            assert before.std() > 1e-3
            assert (actual[:, self.labels.index(label)] - before).abs().max() <= 1e-5

        assert not self.plan.has_other_layers
        assert bool(self.plan.untrained) == bool({*self.labels} - {*self.old.labels})

    def weights(self, name):
        return self.dense[name].weights
