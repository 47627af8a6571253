"""Operations on an embedding's parameter or gradient match nn.Embedding, or are rejected."""

from __future__ import annotations

import copy
import json
from functools import partial
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

from torch import nn, optim  # noqa: E402
from torch.optim import swa_utils  # noqa: E402

from tests.torch.test_embedding import IDS, SGD, Pair, plain_step, train  # noqa: E402
from trilith.base.errors import SpecError  # noqa: E402
from trilith.torch import Embedding  # noqa: E402

CLIPS = {
    "value": partial(nn.utils.clip_grad_value_, clip_value=0.1),
    "l1": partial(nn.utils.clip_grad_norm_, max_norm=1, norm_type=1),
    "inf": partial(nn.utils.clip_grad_norm_, max_norm=0.1, norm_type="inf", foreach=True),
    "data": lambda p: p.grad.data.clamp_(-0.1, 0.1),
    "assigned": lambda p: setattr(p, "grad", p.grad.clamp(-0.1, 0.1)),
}


@pytest.mark.parametrize("clip", CLIPS.values(), ids=CLIPS)
@pytest.mark.parametrize("place", ["step hook", "subclass", "parameter hook"])
def test_gradient_clipping_matches_pytorch(clip, place):
    class Clipping(optim.SGD):
        def step(self):
            clip(self.param_groups[0]["params"][0])
            super().step()
            self.zero_grad()

    pair = Pair(partial(Clipping, lr=0.1) if place == "subclass" else SGD, sparse=False)
    pair.check(plain_step, steps=1)
    for _, module, optimizer in pair.sides:
        (p,) = module.parameters()

        def hook(*_, p=p):
            clip(p)

        if place == "step hook":
            optimizer.register_step_pre_hook(hook)
        elif place == "parameter hook":
            p.register_post_accumulate_grad_hook(hook)
    pair.check(plain_step)


def test_a_tensor_hook_sees_each_backward_pass():
    pair = Pair(sparse=False)
    for p in (pair.ours.handle, pair.plain.weight):
        p.register_hook(lambda grad: grad.clamp(-0.1, 0.1))
        p.register_hook(lambda grad: -grad).remove()
    pair.check(lambda loss, _, o: (o.zero_grad(), loss().backward(), loss().backward(), o.step()))


def test_accumulated_ids_count_for_admission_and_zeroed_ones_do_not():
    module = Embedding(2, min_count=4)
    module([3] * 4).sum().backward()
    module.zero_grad(set_to_none=False)
    for ids in ([1, 1, 2], [2, 2, 1, 1]):
        module(ids).sum().backward()
    SGD(module.parameters()).step()
    assert module.export()[0].tolist() == [1]


@pytest.mark.parametrize(
    "make", [SGD, partial(SGD, momentum=0.9, maximize=True), optim.Adagrad, optim.Adam, optim.AdamW]
)
def test_weight_decay_matches_pytorch_also_for_ids_outside_the_batch(make):
    pair = Pair(partial(make, lr=0.1, weight_decay=0.3), sparse=False)
    pair.check(plain_step, steps=1, rows=lambda: torch.arange(len(IDS)))
    pair.check(plain_step)


def test_gradient_hook_that_reads_the_weights_matches_pytorch():
    pair = Pair(sparse=False)
    pair.ours.assign(IDS, pair.plain.weight)
    for p in (pair.ours.handle, pair.plain.weight):
        p.register_hook(lambda grad, p=p: grad + 0.3 * p.data)
    pair.check(plain_step, rows=lambda: torch.randperm(len(IDS)))


def test_weight_decay_warns_if_it_is_slow_or_ignored(monkeypatch):
    monkeypatch.setattr("trilith.torch.storage._MOST_DECAYED_ROWS", 1)
    for module, effect in ((Embedding(2), "slows"), (Embedding(2, optimizer="sgd"), "ignored")):
        with pytest.warns(UserWarning, match=f"weight decay .* {effect}"):
            train(module, [1, 2], [1], optimizer=optim.AdamW(module.parameters()))


@pytest.mark.parametrize(
    "average",
    [
        swa_utils.get_swa_multi_avg_fn(),
        swa_utils.get_ema_multi_avg_fn(0.7),
        lambda old, new, _: old[0].data.lerp_(new[0].data, weight=0.2),
    ],
)
def test_weight_averages_match_pytorch_while_the_table_grows(average):
    pair = Pair()
    means = {
        module: swa_utils.AveragedModel(module, multi_avg_fn=average) for _, module, _ in pair.sides
    }
    pair.check(lambda *step: (plain_step(*step), means[step[1]].update_parameters(step[1])))
    torch.testing.assert_close(means[pair.ours](IDS), means[pair.plain].module.weight)


def test_copying_weights_keeps_the_optimizer_state():
    def step(loss, module, optimizer):
        (p,) = module.parameters()
        plain_step(loss, module, optimizer)
        before = copy.deepcopy(p)
        plain_step(loss, module, optimizer)
        p.data.copy_(before.data)

    Pair(partial(optim.Adagrad, lr=0.1), sparse=False).check(step)


def test_ids_expire_under_weight_decay_and_weight_averaging():
    module = Embedding(2, ttl_steps=2, capacity_rows=3, min_count=2, filter_size=256)
    mean, optimizer = copy.deepcopy(module), optim.AdamW(module.parameters())
    for name in "abcdefg":
        train(module, [name, name], optimizer=optimizer)
        mean.handle.data.lerp_(module.handle, 0.5)
    assert mean.export()[0].tolist() == module.export()[0].tolist() == ["f", "g"]


REJECTED = {
    "scaling": lambda m: m.handle.data.mul_(0.9),
    "foreach": lambda m: torch._foreach_mul_([m.handle], 0.9),
    "data": lambda m: setattr(m.handle, "data", m.handle.data * 0.9),
    "copy": lambda m: m.handle.data.copy_(m.handle.clone()),
    "other size": lambda m: m.handle - torch.ones(3, 3),
    "index": lambda m: m.handle[0],
    "other options": lambda m: m.handle.data.copy_(Embedding(3).handle),
    "penalty": lambda m: (m([1]).sum() + m.handle.square().sum()).backward(),
    "autograd": lambda m: torch.autograd.grad(m([1]).sum(), m.handle)[0].norm(),
    "gradient": lambda m: setattr(m.handle, "grad", torch.ones(())),
    "view": lambda m: (m.handle.data.view(-1).zero_(), m([1])),
    "state": lambda m: (m.state_dict()["weights"].mul_(0.9), m([1])),
    "functional": lambda m: torch.func.functional_call(m, {"handle": torch.ones(())}, [1]),
}


@pytest.mark.parametrize("operation", REJECTED.values(), ids=REJECTED)
def test_unsupported_tensor_operations_are_rejected_and_change_nothing(operation):
    module = Embedding(2)
    module.assign([1], [[3.0, 4.0]])
    with pytest.raises(SpecError):
        operation(module)
    with pytest.warns(UserWarning, match="init_std"):
        nn.init.normal_(module.handle)
    assert module.handle.norm() == module(1).norm() == 5


def test_loading_keeps_a_learning_rate_chosen_for_fine_tuning():
    saved, tuned = Embedding(2, lr=0.5), Embedding(2, lr=0.001)
    for saved.lr in (0.5, 0.25):
        tuned.load_state_dict(state := saved.state_dict())
        assert tuned.lr == 0.001
    old = json.loads(bytes(state["metadata"].tolist()))
    del old["first_lr"]
    state["metadata"] = torch.tensor(list(json.dumps(old).encode()), dtype=torch.uint8)
    with pytest.warns(UserWarning, match="lr to 0.25"):
        tuned.load_state_dict(state)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_guide_examples_of_weight_averaging_and_distributed_checkpoints_run(tmp_path, monkeypatch):
    guide = (Path(__file__).parents[2] / "docs/guides/pytorch.md").read_text("utf-8")
    monkeypatch.chdir(tmp_path)
    model, resumed = Embedding(2), Embedding(2)
    train(model, ["a", "b"])
    names = {"torch": torch, "model": model}
    for code in guide.split("### Average the weights")[1].split("```python")[1:]:
        exec(code.split("```")[0], names)  # noqa: S102
    resumed.load_state_dict(names["state"])
    assert torch.equal(resumed(["a", "b"]), names["averaged"](["a", "b"]))


def test_missing_private_api_is_reported_by_name(monkeypatch):
    from trilith.torch import torch_private

    monkeypatch.delattr(torch._C, "DisableTorchFunctionSubclass")
    with pytest.raises(ImportError, match="DisableTorchFunctionSubclass"):
        torch_private.check_private_apis()
