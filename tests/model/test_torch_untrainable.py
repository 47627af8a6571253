"""A layer that can never train is reported, and no other layer is."""

import json
from types import SimpleNamespace

import pytest

import trilith
from tests.e2e.shop import ITEM
from trilith.model.features import FeatureLayout
from trilith.model.models.pytorch.checks import validate_spec
from trilith.model.models.pytorch.module import ModuleSpec
from trilith.model.models.pytorch.untrainable import describe_untrainable

torch = pytest.importorskip("torch", reason="the extra torch is not installed")
nn = torch.nn

GLOBAL = nn.Linear(2, 2)
# Each case has a function that turns a layer into the attribute `held`, and one that applies this attribute.
CASES = {
    "list": (lambda layer: [layer], lambda held, x: held[0](x)),
    "dict": (lambda layer: {"a": (layer,)}, lambda held, x: held["a"][0](x)),
    "object": (lambda layer: SimpleNamespace(inner=layer), lambda held, x: held.inner(x)),
    "closure": (lambda layer: lambda x: 2 * layer(x), lambda held, x: held(x)),
    "global": (lambda _: None, lambda _, x: GLOBAL(x)),
    "created": (lambda _: None, lambda _, x: nn.PReLU()(x)),
    "tensor": (lambda _: torch.ones(2, requires_grad=True), lambda held, x: held * x),
    "detached": (nn.Sequential, lambda held, x: held(x).detach()),
    "no_grad": (nn.Sequential, lambda held, x: torch.no_grad()(held)(x)),
    "unused": (nn.Sequential, lambda _, x: x),
    "frozen": (lambda layer: layer.requires_grad_(False), lambda held, x: held(x)),
    "frozen list": (lambda layer: [layer.requires_grad_(False)], lambda held, x: held[0](x)),
    "partly detached": (nn.Sequential, lambda held, x: held(x) * held(x).detach()),
    "zero gradient": (nn.Sequential, lambda held, x: 0 * held(x)),
    "temporary": (lambda _: None, lambda _, x: x + torch.zeros(2, requires_grad=True)),
    "expert": (nn.Sequential, lambda held, x: held(x) if (x > 99).any() else x),
    "masked expert": (nn.Sequential, lambda held, x: held(x) if len(x[x > 99]) else x),
}


class Holds(nn.Module):
    def __init__(self, _shapes, case, branches=False):
        super().__init__()
        hold, self.use = CASES[case]
        self.held = hold(nn.Linear(2, 2))
        self.top = nn.Linear(2, 1)
        self.branches = branches

    def forward(self, x):
        if self.branches:
            assert x.numbers.isfinite().all()
        return self.top(self.use(self.held, x.numbers))


class Forgets(Holds):
    def __init__(self, shapes):
        super().__init__(shapes, "expert")
        self.forgotten = nn.Linear(2, 2)


class UsesInLoss(Holds):
    def item_vectors(self, x):
        return self.held(x.numbers)

    def loss(self, logits, labels, items):
        return (logits - labels).square().sum() + self.item_vectors(items.sampled).sum()


class StartsLater(Holds):
    steps = 0

    def forward(self, x):
        self.steps += self.training
        hidden = self.held(x.numbers)
        return self.top(hidden if self.steps > 1_000 else hidden.detach())


def compiled(shapes, case):
    return torch.compile(UsesInLoss(shapes, case), backend="eager")


def warnings_of(name, **arguments):
    layout = FeatureLayout((), ("a", "b"))
    spec = ModuleSpec(f"{__name__}:{name}", ".", json.dumps(arguments), layout, 4, 1, 0)
    return describe_untrainable(validate_spec(spec)[0])


@pytest.mark.parametrize("branches", [False, True])
@pytest.mark.parametrize(
    ("cases", "text"),
    [
        (["list", "dict", "object", "tensor"], "(held), because they are not registered"),
        (["closure", "global", "created"], "] at tests/model/test_torch_untrainable.py:"),
        (["detached", "no_grad"], "(held.0.bias, held.0.weight), because no gradient"),
    ],
)
def test_untrainable_layers_are_reported(cases, text, branches):
    for case in cases:
        [warning] = warnings_of("Holds", case=case, branches=branches)
        assert text in warning


def test_unused_layers_are_reported_also_next_to_an_idle_expert():
    [warning] = warnings_of("Holds", case="unused")
    assert "(held.0.bias, held.0.weight), because neither" in warning

    [warning] = warnings_of("Forgets")
    assert "(forgotten.bias, forgotten.weight)" in warning


@pytest.mark.parametrize(
    "case",
    [
        "frozen",
        "frozen list",
        "partly detached",
        "zero gradient",
        "temporary",
        "expert",
        "masked expert",
    ],
)
def test_deliberate_patterns_are_not_reported(case):
    assert warnings_of("Holds", case=case) == ()


@pytest.mark.parametrize("name", ["UsesInLoss", "StartsLater"])
def test_layers_that_train_elsewhere_or_later_are_not_reported(name):
    assert warnings_of(name, case="unused") == ()


@pytest.mark.system
@pytest.mark.filterwarnings("ignore:The .grad attribute")
def test_a_compiled_module_keeps_its_loss(caplog):
    assert warnings_of("compiled", case="unused") == ()
    assert "trains with the label's loss" not in caplog.text


@pytest.mark.system
def test_python_callers_are_warned_once():
    records = [{"item": n % 5, "a": n % 7, "b": n % 3, "click": n % 2} for n in range(40)]
    keys = {
        "model": {"kind": "torch", "module": f"{__name__}:Holds", "arguments": {"case": "list"}},
        "features": [ITEM, *({"name": name, "kind": "numeric"} for name in "ab")],
        "label": {"column": "click"},
    }
    for train in (
        lambda: trilith.Model(**keys).fit(records).partial_fit(records),
        lambda: trilith.Model(**keys).learn_one(records[0]),
        lambda: trilith.Job({"job": "held", **keys}).train(records),
    ):
        with pytest.warns(trilith.DataWarning) as caught:
            train()
        assert sum("never train" in str(warning.message) for warning in caught) == 1
