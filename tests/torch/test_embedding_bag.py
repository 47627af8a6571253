"""trilith.torch.EmbeddingBag pools and trains like nn.EmbeddingBag."""

from __future__ import annotations

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from trilith.torch import EmbeddingBag  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks")

NAMES = np.array([f"tag {i}" for i in range(9)])


@pytest.mark.parametrize("mode", ["sum", "weighted", "mean", "max"])
@pytest.mark.parametrize("layout", ["matrix", "offsets", "last offset"])
@pytest.mark.parametrize("padding", [None, 0])
def test_outputs_and_steps_match_pytorch(mode, layout, padding):
    torch.manual_seed(0)
    is_weighted, has_last = mode == "weighted", layout == "last offset"
    options = {"mode": "sum" if is_weighted else mode, "include_last_offset": has_last}
    ours = EmbeddingBag(4, init_std=1, padding_idx=None if padding is None else "tag 0", **options)
    plain = torch.nn.EmbeddingBag(9, 4, sparse=mode != "max", padding_idx=padding, **options)
    ours.assign(NAMES, plain.weight)
    optimizer = torch.optim.Adagrad([*ours.parameters(), *plain.parameters()], lr=0.1)
    offsets = None if layout == "matrix" else torch.tensor([0, 3, 3, 10, 12, 12][: 5 + has_last])
    for _ in range(5):
        rows = torch.randint(9, (12,))
        rows[:3] = 0
        rows = rows.reshape(4, 3) if offsets is None else rows
        factors = torch.rand(rows.shape)
        weights = [factors.clone().requires_grad_() if is_weighted else None for _ in range(2)]
        found = ours(NAMES[rows.numpy()], offsets, weights[0])
        expected = plain(rows, offsets, weights[1])
        torch.testing.assert_close(found, expected, atol=1e-5, rtol=0)
        optimizer.zero_grad()
        ((found + expected) * torch.randn_like(found)).sum().backward()
        optimizer.step()
        if is_weighted:
            torch.testing.assert_close(weights[0].grad, weights[1].grad)
    first = int(padding is not None)
    torch.testing.assert_close(ours.export()[1], plain.weight[first:], atol=1e-5, rtol=0)


@pytest.mark.parametrize("mode", ["sum", "mean", "max"])
@pytest.mark.parametrize(
    ("ids", "offsets", "bags"),
    [([], [], 0), ([], [0, 0], 2), ([[], []], None, 2), ([[0, 0]], None, 1)],
)
def test_batches_without_ids_yield_zeros(mode, ids, offsets, bags):
    module = EmbeddingBag(3, mode=mode, padding_idx=0)
    found = module(ids, offsets)
    assert torch.equal(found, torch.zeros(bags, 3))
    found.sum().backward()
    torch.optim.SGD(module.parameters()).step()
    assert len(module) == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (([1, 2],), "one with offsets"),
        (([[1, 2]], [0]), "without offsets"),
        (([1, 2], [1]), "start at 0"),
        (([1, 2], [0, 3]), "not exceed"),
        (([1, 2], [0, 2, 1]), "never decrease"),
        (([1, 2], [0.0]), "integers"),
        (([1, 2], [0], [1.0]), "input's shape"),
    ],
)
def test_inconsistent_arguments_are_rejected(arguments, message):
    with pytest.raises((TypeError, ValueError), match=message):
        EmbeddingBag(3, mode="sum")(*arguments)
