"""The masks and losses of trilith.torch."""

import doctest
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")
functional = pytest.importorskip("trilith.torch.functional")


def test_docstring_examples():
    assert doctest.testmod(functional) == (0, 3)


@pytest.mark.parametrize("in_batch", [True, False])
@pytest.mark.parametrize("ids", [[0, 1, 0, 2], [3, 3, 3, 3]])
def test_sampled_softmax_matches_a_loop(ids, in_batch):
    ids = torch.tensor(ids)
    leaf = torch.randn(3, 4, 5, generator=torch.Generator().manual_seed(1), requires_grad=True)
    queries, vectors, sampled = leaf
    items = SimpleNamespace(log_q=-torch.arange(4.0), sampled_ids=torch.tensor([3, 0, 1, 1]))
    others = [*zip(*((vectors, ids) if in_batch else (sampled, items.sampled_ids)), strict=True)]
    expected = 0
    for query, vector, own in zip(queries, vectors, ids, strict=True):
        rivals = [(vector, own), *(pair for pair in others if pair[1] != own)]
        scores = torch.stack([query @ rival - items.log_q[item] for rival, item in rivals])
        expected -= scores.log_softmax(0)[0]
    loss = functional.sampled_softmax(queries, vectors, ids, items, None if in_batch else sampled)
    torch.testing.assert_close(loss.sum(), expected)
    torch.testing.assert_close(*(torch.autograd.grad(x.sum(), leaf) for x in (loss, expected)))


def test_pairwise_loss_compares_only_within_a_slate():
    logits, labels = torch.tensor([[[1.0], [3.0], [9.0]], [[1.0], [0.0], [0.0]]])
    losses = functional.pairwise_loss(logits, labels, torch.tensor([0, 0, 1]))
    assert losses[:, 0].tolist() == pytest.approx([2.126928, 0, 0])
