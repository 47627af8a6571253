"""The PyTorch embeddings that a release saved load, and then train as they did in the release."""

import pytest

pytest.importorskip("torch", reason="the extra torch is not installed")

import torch

from tests.released.archives import assert_matches, extract_release
from tests.released.embeddings import AFTER, exported, new_modules, new_optimizer, train
from trilith.torch import Embedding

pytestmark = pytest.mark.system


@pytest.mark.parametrize("form", ["state_dict", "module"])
def test_released_embeddings_load_and_resume(form, tmp_path):
    expected = extract_release("cf08d55", tmp_path)["embeddings"]
    modules = saved = torch.load(tmp_path / "torch" / f"{form}.pt", weights_only=form != "module")
    if form == "state_dict":
        modules = new_modules(seed=2)  # New IDs must use the saved seed instead.
        modules.load_state_dict(saved)
    assert exported(modules) == expected["saved"]

    optimizer = new_optimizer(modules)
    optimizer.load_state_dict(torch.load(tmp_path / "torch" / "optimizer.pt"))
    train(modules, optimizer, AFTER)
    # The release gave a product the gradient of its stand-in at its admission, after which no step reads it.
    ids, weights = expected["resumed"]["products"]
    for product in AFTER:
        weights[ids.index(product)] = Embedding(3, seed=1)(product).tolist()
    assert_matches(exported(modules), expected["resumed"], form)

    again = new_modules(seed=3)
    again.load_state_dict(modules.state_dict())
    assert exported(again) == exported(modules)
