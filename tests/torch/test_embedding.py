"""trilith.torch.Embedding trains like nn.Embedding, on any IDs."""

from __future__ import annotations

import doctest
import importlib
import subprocess
import sys
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

torch = pytest.importorskip("torch")

from torch import nn, optim  # noqa: E402
from torch.distributed.optim import _apply_optimizer_in_backward  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

from trilith.base.errors import NonFiniteGradientError, SpecError, TableFullError  # noqa: E402
from trilith.torch import Embedding, modules  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks")

N, DIM = 40, 5
# Every slot of the table, and both signs.
IDS = torch.from_numpy(np.random.default_rng(0).integers(-(2**63), 2**63, N))
SGD = partial(optim.SGD, lr=0.1)


class Pair:
    """An Embedding and an nn.Embedding with equal weights, each with its own optimizer."""

    def __init__(self, make=SGD, *, sparse=True, **options):
        torch.manual_seed(0)
        self.ours = Embedding(DIM, init_std=1.0, **options)
        weights = self.ours(IDS).detach()
        self.plain = nn.Embedding.from_pretrained(weights, freeze=False, sparse=sparse)
        self.sides = [
            (lambda rows: self.ours(IDS[rows]), self.ours, make(self.ours.parameters())),
            (self.plain, self.plain, make(self.plain.parameters())),
        ]

    def check(self, step, steps=6, rows=lambda: torch.randint(N, (4, 6))):
        """Run step(loss, module, optimizer) on both sides, and compare the weights each time."""
        first = self.plain.weight.detach().clone()
        for seed in range(steps):
            for look_up, module, optimizer in self.sides:
                torch.manual_seed(seed)

                def loss(look_up=look_up):
                    found = look_up(rows())
                    return (found - torch.randn_like(found)).square().sum() / 10

                step(loss, module, optimizer)
            torch.testing.assert_close(self.ours(IDS), self.plain.weight, atol=1e-5, rtol=0)
        assert not torch.equal(first, self.plain.weight)


def plain_step(loss, module, optimizer):
    optimizer.zero_grad()
    loss().backward()
    optimizer.step()


def train(module, *batches, optimizer=None):
    optimizer = optimizer or SGD(module.parameters())
    for ids in batches:
        plain_step(lambda ids=ids: module(ids).sum(), module, optimizer)


@pytest.mark.parametrize(
    "make",
    [
        SGD,
        partial(SGD, maximize=True),
        partial(optim.Adagrad, lr=0.1),
        partial(optim.Adagrad, lr=0.1, lr_decay=0.1, initial_accumulator_value=0.3, eps=0.01),
        partial(optim.SparseAdam, lr=0.1),
        partial(optim.SparseAdam, lr=0.1, betas=(0.5, 0.9), eps=0.01),
    ],
)
def test_each_step_matches_a_sparse_embedding(make):
    Pair(make).check(plain_step, steps=30)


@pytest.mark.parametrize(
    "make",
    [
        partial(SGD, momentum=0.9),
        partial(SGD, momentum=0.9, nesterov=True),
        partial(optim.Adam, lr=0.1),
        partial(optim.AdamW, lr=0.1, weight_decay=0),
    ],
)
def test_lazy_optimizers_match_pytorch_if_every_id_is_in_every_batch(make):
    """PyTorch's momentum and dense Adam also move the embeddings that are absent from a batch."""
    Pair(make, sparse=False).check(plain_step, rows=lambda: torch.randperm(N))


def accumulating_step(loss, module, optimizer):
    optimizer.zero_grad()
    for _ in range(3):
        (loss() + loss()).backward()
    optimizer.step()


def discarding_step(loss, module, optimizer):
    for clear in (optimizer.zero_grad, module.zero_grad, partial(optimizer.zero_grad, False)):
        loss().backward()
        clear()
    loss()
    torch.autograd.grad(loss(), list(module.parameters()))
    kept = loss()
    kept.backward(retain_graph=True)
    kept.backward()
    optimizer.step()


def clipping_step(loss, module, optimizer):
    optimizer.zero_grad()
    for _ in range(2):
        loss().backward()
        assert nn.utils.clip_grad_norm_(module.parameters(), 0.5) > 0.5
    optimizer.step()


def closure_step(loss, module, optimizer):
    optimizer.zero_grad()
    optimizer.step(lambda: loss().backward())
    optimizer.step(closure=lambda: (optimizer.zero_grad(), loss().backward()))


def recomputing_step(loss, module, optimizer):
    plain_step(lambda: checkpoint(loss, use_reentrant=False), module, optimizer)


@pytest.mark.parametrize(
    "step", [accumulating_step, discarding_step, clipping_step, closure_step, recomputing_step]
)
def test_training_loops_match_pytorch(step):
    Pair(partial(optim.Adagrad, lr=0.1), sparse=step is not clipping_step).check(step)


@pytest.mark.parametrize("fused", [False, True])
def test_a_gradient_scaler_unscales_and_skips_overflows(fused):
    scalers = {}

    def step(loss, module, optimizer):
        scaler = scalers.setdefault(module, torch.amp.GradScaler("cpu"))
        for factor in (1.0, float("inf"), float("nan")):
            optimizer.zero_grad()
            scaler.scale(loss() * factor).backward()
            scaler.step(optimizer)
            scaler.update()

    Pair(partial(SGD, fused=fused), sparse=False).check(step)


def test_a_scheduler_applies_even_if_it_starts_at_zero():
    pair = Pair()
    schedulers = {
        optimizer: optim.lr_scheduler.LambdaLR(optimizer, lambda t: t / 3)
        for *_, optimizer in pair.sides
    }
    pair.check(lambda *step: (plain_step(*step), schedulers[step[2]].step()))


def test_a_named_optimizer_and_a_fixed_rate_override_the_pytorch_optimizer():
    module = Embedding(1, optimizer="sgd", lr=0.5, init_std=0)
    optimizer = optim.RMSprop(module.parameters(), lr=0.125)
    for lr, expected in ((0.5, -0.5), (0.25, -0.75), (None, -0.875)):
        module.lr = lr
        train(module, [1], optimizer=optimizer)
        assert module(1).item() == expected


def test_an_optimizer_in_the_backward_pass_matches_pytorch():
    pair = Pair(sparse=False)
    for _, module, _ in pair.sides:
        _apply_optimizer_in_backward(optim.Adagrad, module.parameters(), {"lr": 0.1})
    pair.check(lambda loss, *_: (loss() + loss()).backward())


def test_switching_optimizers_keeps_the_weights_and_resets_the_state():
    pair = Pair(partial(optim.Adagrad, lr=0.1))
    pair.check(plain_step)
    pair.sides = [
        (f, module, optim.SparseAdam(module.parameters(), 0.1)) for f, module, _ in pair.sides
    ]
    pair.check(plain_step)


@pytest.mark.parametrize(
    "ids",
    [
        torch.tensor([-(2**63), -1, 0, 1, 2**48, 2**48 + 1, 2**63 - 1]),
        torch.tensor([0, 2**63, 2**64 - 1], dtype=torch.uint64),
        torch.tensor([-5, 7], dtype=torch.int8),
        [0, 2**63, 2**64 - 2, 2**64 - 1],
        np.array([-3, 9], ">i4"),
        list(torch.tensor([3, 4])),
        ["", "0", "a", "a\0", "é", "\ud800", "🙂" * 500],
        np.array(["a", "b"]),
        pa.array(["a", "b"]),
    ],
    ids=lambda ids: type(ids).__name__,
)
def test_every_id_gets_its_own_embedding(ids):
    module = Embedding(1, init_std=0, lr=1.0)
    values = torch.arange(1.0, len(ids) + 1)[:, None]
    plain_step(lambda: -(module(ids) * values).sum(), module, SGD(module.parameters()))
    found, weights = module.export()
    assert found.tolist() == (ids if isinstance(ids, list) else ids.tolist())
    assert torch.equal(weights, values)
    assert torch.equal(module(found), values)


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        ([-1], [2**64 - 1], "has negative integers"),
        ([1], ["1"], "got strings"),
        ([1], [1, "1"], "all integers or all strings"),
        (["a"], ["a", None], "NoneType"),
        ([1], [[1, 2], [3]], "equal length"),
        ([1], [True], "bool"),
        ([1], torch.ones(1), "float32"),
        ([1], np.array([np.nan]), "float64"),
        ([1], [-1, 2**63], "neither int64 nor uint64"),
    ],
)
def test_ambiguous_ids_are_rejected(first, second, message):
    module = Embedding(2)
    train(module, first)
    with pytest.raises((TypeError, ValueError), match=message):
        module(second)


@pytest.mark.parametrize("shape", [(), (0,), (3, 0), (2, 3, 4)])
@pytest.mark.parametrize("dtype", [torch.float64, torch.float16, torch.bfloat16])
def test_the_output_has_the_shape_of_the_input_and_the_dtype_of_the_module(shape, dtype):
    module, ids = Embedding(3).to(dtype), torch.full(shape, 7)
    assert (module(ids).shape, module(ids).dtype) == ((*shape, 3), dtype)
    train(module, ids)
    assert len(module) == min(ids.numel(), 1)


def test_the_input_and_output_can_be_modified_in_place():
    module, ids = Embedding(2), torch.tensor([[1, 2], [3, 4]]).T
    found = module(ids).mul_(2)
    ids.zero_()
    found.sum().backward()
    SGD(module.parameters()).step()
    assert module.export()[0].tolist() == [1, 2, 3, 4]


@pytest.mark.parametrize(("padding", "other"), [(0, 5), (-1, 0), ("", "a")])
def test_padding_is_zero_and_gets_no_embedding(padding, other):
    module = Embedding(2, padding_idx=padding)
    train(module, [[padding, other]], [padding])
    module.assign([padding], [[1.0, 1.0]])
    assert not module(padding).any()
    assert module.export()[0].tolist() == [other]


def test_nothing_is_trained_in_eval_mode_without_gradients_or_if_frozen():
    module = Embedding(2)
    train(module, [1])
    before = module([1, 2])
    with torch.no_grad():
        assert not module([1, 2]).requires_grad
    with pytest.warns(UserWarning, match="not updated in eval"):
        train(module.eval(), [1, 2])
    assert not module.train().requires_grad_(False)([1, 2]).requires_grad
    assert torch.equal(module([1, 2]), before)
    assert len(module) == 1


@pytest.mark.parametrize("mistake", ["no step", "other optimizer", "short run"])
def test_an_embedding_that_is_never_updated_warns(mistake):
    module, other = Embedding(2), SGD(nn.Linear(1, 1).parameters())

    def run():
        for _ in range({"no step": 256, "other optimizer": 10, "short run": 1}[mistake]):
            module.zero_grad()
            module([1]).sum().backward()
            if mistake == "other optimizer":
                other.step()
        module.train(mistake != "short run")

    with pytest.warns(UserWarning, match="never been updated"):
        run()


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), 1e16])
def test_a_bad_gradient_changes_nothing_in_the_model(bad):
    model = nn.ModuleList([Embedding(2), Embedding(2), nn.Linear(2, 1)])
    optimizer, weight = SGD(model.parameters()), model[2].weight.clone()
    (model[2](model[0]([1])) + bad * model[1]([1])).sum().backward()
    with pytest.raises(NonFiniteGradientError):
        optimizer.step()
    assert torch.equal(model[2].weight, weight)
    train(model[1], [2], optimizer=optimizer)
    assert (len(model[0]), model[1].export()[0].tolist()) == (0, [2])


def test_an_id_is_admitted_after_min_count_occurrences():
    module = Embedding(2, min_count=3)
    train(module, IDS.repeat(2))
    assert not module(IDS).any()
    train(module, IDS[:7])
    assert module.export()[0].tolist() == sorted(IDS[:7].tolist())


def test_ids_expire_after_steps_and_their_memory_is_reused():
    module = Embedding(2, ttl_steps=2)
    train(module, *([f"{step}-{i}" for i in range(50)] for step in range(128)))
    assert (len(module), "126-0" in module, "125-0" in module) == (100, True, False)
    assert len(module._storage.table) <= 200
    assert len(module._storage._strings) <= 200
    assert not module._storage.table.rows.removed_fids().size


def test_ids_expire_in_event_time():
    module = Embedding(2, ttl_s=60)
    with pytest.raises(RuntimeError, match="set_time"):
        train(module, IDS)
    with pytest.raises(ValueError, match="pass seconds"):
        module.set_time(1.7e12)
    module.set_time(1.7e9)
    train(module, IDS)
    module.set_time(1.7e9 + 60)
    train(module, IDS[:3])
    assert len(module) == N
    module.set_time(1.7e9 + 61)
    assert len(module) == 3


def test_errors_name_the_setting_to_change():
    for options in ({"min_count": 0}, {"ttl_steps": 1.5}, {"optimizer": "kalman"}, {"lr": -1}):
        with pytest.raises(SpecError, match=next(iter(options))):
            Embedding(2, **options)
    with pytest.raises(TypeError, match="no num_embeddings"):
        Embedding(1_000, 16)
    module = Embedding(2, capacity_rows=2)
    with pytest.raises(TableFullError, match="full at 2 IDs; raise capacity_rows"):
        train(module, [1, 2, 3])
    with pytest.raises(SpecError, match="no sparse equivalent of RMSprop"):
        train(module, [1], optimizer=optim.RMSprop(module.parameters()))


def test_repr_shows_the_settings_and_an_empty_module_is_truthy():
    module = Embedding(4, optimizer="adam", ttl_steps=9)
    assert module
    assert repr(module) == "Embedding(4, optimizer='adam', ttl_steps=9, ids=0)"


def test_the_examples_in_the_docstrings_run():
    assert doctest.testmod(modules, verbose=False) == (0, 7)


def test_the_example_in_the_guide_learns():
    guide = (Path(__file__).parents[2] / "docs/guides/pytorch.md").read_text("utf-8")
    code = guide.split("## Embeddings in your own training loop")[1].split("```python")[1]
    names = {}
    exec(code.split("```")[0], names)  # noqa: S102
    assert names["loss"] < 0.1
    assert names["ids"].tolist() == ["ada", "bob", "eve"]


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_tracing_is_rejected(tmp_path):
    with pytest.raises(RuntimeError, match="as constants"):
        torch.onnx.export(Embedding(2), (IDS,), tmp_path / "model.onnx", dynamo=False)


def test_missing_pytorch_error_names_the_extra_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    monkeypatch.delitem(sys.modules, "trilith.torch")
    with pytest.raises(ImportError, match="'torch' extra"):
        importlib.import_module("trilith.torch")


@pytest.mark.system
def test_importing_trilith_does_not_import_pytorch():
    code = "import sys, trilith; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
