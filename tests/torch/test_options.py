"""Each option and attribute of nn.Embedding and nn.EmbeddingBag works, or says that it is not supported."""

from __future__ import annotations

import inspect

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

from tests.torch.test_embedding import train  # noqa: E402
from trilith.base.errors import SpecError  # noqa: E402
from trilith.torch import Embedding, EmbeddingBag  # noqa: E402

pytestmark = pytest.mark.parametrize("kind", [Embedding, EmbeddingBag])

UNSUPPORTED = {
    "num_embeddings": 10,
    "max_norm": 1.0,
    "scale_grad_by_freq": True,
    "_weight": torch.ones(3, 2),
    "_freeze": True,
}


def test_every_default_of_pytorch_is_accepted(kind):
    options = inspect.signature(getattr(nn, kind.__name__)).parameters.values()
    defaults = {one.name: one.default for one in options if one.default is not one.empty}
    module = kind(embedding_dim=2, **defaults | {"sparse": True})
    train(module, [[1]])
    assert (len(module), module.max_norm, module.sparse) == (1, None, True)


@pytest.mark.parametrize("name", UNSUPPORTED)
def test_an_unsupported_option_says_so(kind, name):
    with pytest.raises(SpecError, match=f"does not support {name}"):
        kind(embedding_dim=2, **{name: UNSUPPORTED[name]})
    with pytest.raises(SpecError, match=f"does not support {name}"):
        setattr(kind(2), name, UNSUPPORTED[name])


def test_an_unsupported_attribute_or_type_says_so(kind):
    for name in ("weight", "num_embeddings"):
        with pytest.raises(AttributeError, match=f"does not support {name}"):
            getattr(kind(2), name)
    with pytest.raises(SpecError, match="share the module to tie weights"):
        kind(2).weight = nn.Linear(2, 3).weight
    with pytest.raises(SpecError, match="not supported"):
        kind(2, dtype=torch.complex64)
    with pytest.raises(TypeError, match="no option 'min_cuont'"):
        kind(2, min_cuont=2)


@pytest.mark.parametrize("options", [{}, {"freeze": False}, {"padding_idx": -1}])
def test_from_pretrained_matches_pytorch(kind, options):
    weights = torch.tensor([[1.0, 2.0], [3.0, 4.0], [0.0, 0.0]], dtype=torch.float64)
    ids = torch.tensor([[0, 2], [1, 0]])
    found = kind.from_pretrained(weights, **options)(ids)
    expected = getattr(nn, kind.__name__).from_pretrained(weights, **options)(ids)
    torch.testing.assert_close(found, expected)
    assert found.requires_grad == expected.requires_grad


def test_a_pretrained_padding_vector_is_rejected_if_pytorch_would_return_it(kind):
    if kind is EmbeddingBag:
        assert len(kind.from_pretrained(torch.ones(3, 2), padding_idx=0)) == 2
    else:
        with pytest.raises(SpecError, match="not supported"):
            kind.from_pretrained(torch.ones(3, 2), padding_idx=0)


def test_reset_parameters_restores_the_untrained_state(kind):
    options = {"min_count": 2, "filter_size": 64, "ttl_steps": 5, "seed": 0}
    module = kind(2, **options)
    train(module, [["a", "a", "b"]], [["a"]], optimizer=torch.optim.Adam(module.parameters()))
    module.reset_parameters()
    torch.testing.assert_close(module.state_dict(), kind(2, **options).state_dict())
