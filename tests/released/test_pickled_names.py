"""Pickles name their classes and functions, so these names are stored data and must keep loading."""

import io
import pickle

import pytest

import trilith
from tests.released.models import MODELS, synthetic_records

# Add names here, but never remove one. If a class moves, keep a module at its old path that imports it.
MODEL_NAMES = {
    "trilith.api.inline.saving:EngineCopy",
    "trilith.api.model:Model",
    "trilith.ps.features:FeatureDescription",
    "trilith.ps.labels:LabelTarget",
    "trilith.ps.store.description:DenseDescription",
    "trilith.ps.store.description:ModelDescription",
    "trilith.ps.store.description:TableDescription",
    "trilith.tools.inline.saving:EngineCopy",
}
EMBEDDING_NAMES = {
    "trilith.ps.admission:AdmitAfter",
    "trilith.ps.admission:AdmitAll",
    "trilith.ps.initializers:Initializer",
    "trilith.ps.optimizers.adaptive:AdaGrad",
    "trilith.ps.optimizers.adaptive:Adam",
    "trilith.ps.optimizers.adaptive:RowwiseAdaGrad",
    "trilith.ps.optimizers.descent:Momentum",
    "trilith.ps.optimizers.descent:Sgd",
    "trilith.ps.optimizers.ftrl:FtrlProximal",
    "trilith.ps.optimizers.ftrl:GroupLassoFtrl",
    "trilith.ps.optimizers.initializers:Initializer",
    "trilith.ps.table.rows:RowsImage",
    "trilith.ps.table.spec:SlotPolicy",
    "trilith.ps.table.spec:TableSpec",
    "trilith.ps.table.table:Table",
    "trilith.torch.ddp:_after_forward",
    "trilith.torch.ddp:_before_forward",
    "trilith.torch.event_clock:EventClock",
    "trilith.torch.gradients:Accumulator",
    "trilith.torch.handle:bind",
    "trilith.torch.ids:Ids",
    "trilith.torch.modules:Embedding",
    "trilith.torch.modules:EmbeddingBag",
    "trilith.torch.optimizers:_SparseAdam",
    "trilith.torch.spare_state:SpareState",
    "trilith.torch.storage:Settings",
    "trilith.torch.storage:Storage",
}


def pickled_names(value):
    """Return the names from Trilith that loading a pickle of the value looks up."""
    names = set()

    class Recorder(pickle.Unpickler):
        def find_class(self, module, name):
            if module.startswith("trilith"):
                names.add(f"{module}:{name}")
            return super().find_class(module, name)

    Recorder(io.BytesIO(pickle.dumps(value))).load()
    return names


@pytest.mark.parametrize("name", sorted(MODEL_NAMES | EMBEDDING_NAMES))
def test_a_pickled_name_loads(name):
    module, attribute = name.split(":")
    if module.startswith("trilith.torch"):
        pytest.importorskip("torch")
    found = pickle.Unpickler(io.BytesIO()).find_class(module, attribute)  # noqa: S301
    assert found.__name__ == attribute


@pytest.mark.system
def test_a_pickled_model_has_only_listed_names():
    names = pickled_names(trilith.Model(**MODELS["ids"]).fit(synthetic_records()))
    assert "trilith.api.inline.saving:EngineCopy" in names
    assert names - MODEL_NAMES == set()


@pytest.mark.system
@pytest.mark.parametrize("optimizer", ["SGD", "Adagrad", "Adam", "SparseAdam"])
def test_pickled_embeddings_have_only_listed_names(optimizer):
    torch = pytest.importorskip("torch")
    from tests.released.embeddings import BEFORE, new_modules, train

    modules = new_modules(seed=1)
    train(modules, getattr(torch.optim, optimizer)(modules.parameters(), lr=0.05), BEFORE)
    names = pickled_names(modules)
    assert "trilith.torch.storage:Storage" in names
    assert names - EMBEDDING_NAMES == set()
