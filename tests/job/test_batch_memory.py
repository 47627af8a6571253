"""The default batches of a PyTorch module are limited by the memory that it needs, and not by its sequences' lengths."""

import pytest

from tests.job.test_batch_growth import LONG, SLATES, USER, plan_of, sizes_of
from trilith.job.recipe import batch_scaling

torch = pytest.importorskip("torch", reason="needs the torch extra")


class Attention(torch.nn.Module):
    """Saves heads * queries * 100 attention weights for each example."""

    def __init__(self, _shapes, queries, heads=1, weights=1):
        super().__init__()
        self.queries = queries
        self.scales = torch.nn.Parameter(torch.ones(heads, 1, 1))
        self.layers = torch.nn.Parameter(torch.ones(weights))

    def forward(self, x):
        seen = x.histories["seen"][:, None]
        shares = (self.scales * seen[:, :, : self.queries] @ seen.mT).softmax(3)
        return (shares @ seen).mean((1, 2, 3)) * self.layers[0]


class InBatchNegatives(Attention):
    """Saves 100 * 5 scores for each pair of examples."""

    def forward(self, x):
        return super().forward(x), x.histories["seen"]

    def loss(self, logits, labels, extras):
        scores = extras.flatten(0, 1) @ extras[:, :5].flatten(0, 1).T
        return (logits * labels).sum() - scores.log_softmax(1)[:, 0].sum()


class Unmeasurable(Attention):
    def forward(self, x):
        return torch.func.grad(lambda logits: logits.sin().sum())(super().forward(x))


@pytest.mark.parametrize(
    ("module", "arguments", "changes", "expected"),
    [
        ("Attention", {"queries": 1, "weights": 1 << 22}, {}, (16, 1_024)),
        ("Attention", {"queries": 60, "heads": 2, "weights": 1 << 22}, {}, (16, 256)),
        ("Attention", {"queries": 100, "heads": 5, "weights": 1 << 22}, {}, (64, 64)),
        (
            "Attention",
            {"queries": 60, "heads": 2},
            {"statistics": "auto", "train": SLATES},
            (256, 256),
        ),
        ("Attention", {"queries": 100}, {"train": {"batch_size": 999}}, (999, 999)),
        ("Unmeasurable", {"queries": 1}, {}, (64, 64)),
        ("InBatchNegatives", {"queries": 1, "weights": 1 << 22}, {}, (64, 64)),
    ],
)
def test_default_batches_stay_within_the_memory_limit(
    monkeypatch, module, arguments, changes, expected
):
    monkeypatch.setattr(batch_scaling, "_MOST_ACTIVATION_BYTES", 20 << 20)
    model = {"kind": "torch", "module": f"{__name__}:{module}", "dim": 2, "arguments": arguments}
    sizes = sizes_of(plan_of(model=model, features=[USER, {**LONG, "last": 100}], **changes))
    assert (sizes[0], sizes[-1]) == expected


class FeatureAttention(torch.nn.Module):
    """Has large layers and no sequences. It saves `heads` attention weights for each pair of ID features."""

    def __init__(self, _shapes, heads):
        super().__init__()
        self.scales = torch.nn.Parameter(torch.ones(heads, 1, 1))
        self.layers = torch.nn.Parameter(torch.ones(1 << 22))

    def forward(self, x):
        ids = x.ids[:, None]
        shares = (self.scales * ids @ ids.mT).softmax(3)
        return (shares @ ids).mean((1, 2, 3)) * self.layers[0]


@pytest.mark.parametrize(("heads", "largest"), [(1, 1_024), (30, 256), (300, 128)])
def test_batches_without_sequences_grow_only_within_the_memory_limit(monkeypatch, heads, largest):
    monkeypatch.setattr(batch_scaling, "_MOST_ACTIVATION_BYTES", 20 << 20)
    module = f"{__name__}:FeatureAttention"
    model = {"kind": "torch", "module": module, "dim": 2, "arguments": {"heads": heads}}
    features = [{**USER, "name": f"id{number}"} for number in range(20)]

    assert sizes_of(plan_of(model=model, features=features))[-1] == largest
