"""The agents of the bandit experiment: Trilith, Vowpal Wabbit, linear bandits and random ranking.

The peers get numeric features that were standardized on the whole world. Trilith gets the raw values.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np

import trilith
from experiments.bandit_worlds import World

if TYPE_CHECKING:
    from collections.abc import Sequence

    from experiments.bandit_worlds import Record
    from trilith.base.arrays import F64, I64, Bool


class Request(NamedTuple):
    """One visit. `visitor` and `items`, the candidates, are indexes into the world's lists."""

    request_id: str
    visitor: int
    items: I64


class Choice(NamedTuple):
    """The indexes of the shown candidates in display order, and their propensities if the agent has them."""

    candidates: I64
    propensities: F64 | None = None


class Outcome(NamedTuple):
    """A served request, and whether each position was clicked."""

    request: Request
    choice: Choice
    clicks: Bool

    @property
    def shown(self) -> list[int]:
        return [int(self.request.items[index]) for index in self.choice.candidates]


class Agent(Protocol):
    """A policy that trains on outcomes, which may also come from another policy."""

    def choose(self, request: Request) -> Choice: ...

    def train(self, outcomes: Sequence[Outcome]) -> None: ...


AgentFactory = Callable[[World, int], Agent]


class RandomRanking:
    """Shows random items. Item i has the weight (i + 1) ** -skew, so the default is uniform."""

    def __init__(self, world: World, seed: int, skew: float = 0.0) -> None:
        self._places, self._skew = world.places, skew
        self._rng = np.random.default_rng(seed)

    def choose(self, request: Request) -> Choice:
        weights = (request.items + 1.0) ** -self._skew
        # Sorting exponential waiting times samples without replacement, in proportion to the weights.
        order = np.argsort(self._rng.exponential(1 / weights))
        remaining = np.cumsum(weights[order][::-1])[::-1]
        return Choice(order[: self._places], (weights[order] / remaining)[: self._places])

    def train(self, outcomes: Sequence[Outcome]) -> None:
        pass


class Trilith:
    """A trilith.Model with the `bandit` key and its default policy. `keys` replace that key."""

    def __init__(self, world: World, _seed: int, **keys: Any) -> None:
        self.world = world
        self.items = [
            {"item": number, **attributes} for number, attributes in enumerate(world.items)
        ]
        kinds = {float: "numeric", list: "multi_valued"}
        features: dict[str, Any] = {
            name: kinds.get(type(value), "categorical")
            for name, value in (world.visitors[0] | self.items[0]).items()
        }
        if world.places > 1:
            features["position"] = {"kind": "categorical", "in_requests": 0}
        attributes = {"attributes": list(world.items[0])} if world.items[0] else {}
        keys = keys or {"bandit": {"item": "item", **attributes}}
        self.model = trilith.Model(label="click", features=features, **keys)

    def choose(self, request: Request) -> Choice:
        self.slate = self.model.choose(
            self.world.visitors[request.visitor],
            [self.items[item] for item in request.items.tolist()],
            places=self.world.places,
            request_id=request.request_id,
        )
        return Choice(self.slate.candidates, self.slate.propensities)

    def train(self, outcomes: Sequence[Outcome]) -> None:
        self.model.partial_fit(
            [
                self.record(outcome.request, item, position)
                | {"click": int(outcome.clicks[position])}
                for outcome in outcomes
                for position, item in enumerate(outcome.shown)
            ]
        )

    def record(self, request: Request, item: int, position: int) -> Record:
        """Return the features of one item at one position of a request."""
        return self.world.visitors[request.visitor] | self.items[item] | {"position": position}


class SquareCb:
    """Vowpal Wabbit's SquareCB (Foster and Rakhlin 2020), with all products of visitor and item features.

    Slates use its conditional contextual bandit, which models the position.
    """

    def __init__(self, world: World, seed: int, options: str = "") -> None:
        from vowpalwabbit import Workspace

        if world.candidates and not options:
            options = "--gamma_scale 1000"  # With this many items, its default explores too much.
        self._slots = world.places if world.places > 1 else 0
        reduction, shared, action = (
            ("ccb", "ccb shared", "ccb action") if self._slots else ("cb", "shared", "")
        )
        self._workspace = Workspace(
            f"--{reduction}_explore_adf --squarecb -q vi --random_seed {seed} --quiet {options}".strip()
        )
        self._rng = np.random.default_rng(seed)
        items = [{"item": number, **attributes} for number, attributes in enumerate(world.items)]
        self._visitors = [
            f"{shared} |v {_vw_text(features)}" for features in _sparse(world.visitors)
        ]
        self._items = [f"{action} |i {_vw_text(features)}" for features in _sparse(items)]

    def choose(self, request: Request) -> Choice:
        found = self._workspace.predict(self._example(request) + ["ccb slot |"] * self._slots)
        if self._slots:  # Each slot lists its sampled action first.
            actions, propensities = np.array([ranking[0] for ranking in found]).T
            return Choice(actions.astype(np.int64), propensities)
        probabilities = np.divide(found, sum(found))
        action = self._rng.choice(len(found), 1, p=probabilities)
        return Choice(action, probabilities[action])

    def train(self, outcomes: Sequence[Outcome]) -> None:
        for request, (actions, propensities), clicks in outcomes:
            assert propensities is not None  # noqa: S101  # its own choices and the biased log have them
            labels = [
                f"{action}:{-int(click)}:{propensity}"
                for action, click, propensity in zip(actions, clicks, propensities, strict=True)
            ]
            example = self._example(request)
            if self._slots:
                example += [f"ccb slot {label} |" for label in labels]
            else:
                example[actions[0] + 1] = labels[0] + example[actions[0] + 1]
            self._workspace.learn(example)

    def _example(self, request: Request) -> list[str]:
        return [self._visitors[request.visitor], *(self._items[item] for item in request.items)]


class LinearBandit:
    """One ridge regression per item: LinUCB (Li et al. 2010), or Thompson sampling if `samples` is true.

    It knows the true position bias. It uses neither the user ID nor the attributes of items.
    `width` multiplies the standard deviation.
    """

    def __init__(self, world: World, seed: int, width: float, *, samples: bool = False) -> None:
        rows = _sparse(
            [{k: v for k, v in visitor.items() if k != "user"} for visitor in world.visitors]
        )
        names = sorted({name for row in rows for name in row})
        dense = np.array([[row.get(name, 0.0) for name in names] for row in rows])
        self._inputs = np.insert(dense / len(world.visitors[0]) ** 0.5, 0, 1.0, axis=1)
        self._means = np.zeros((len(world.items), len(names) + 1))
        self._covariances = np.stack([np.identity(len(names) + 1)] * len(world.items))
        self._places, self._width = world.places, width
        self._rng = np.random.default_rng(seed) if samples else None

    def choose(self, request: Request) -> Choice:
        x, items = self._inputs[request.visitor], request.items
        deviations = self._width * np.sqrt(self._covariances[items] @ x @ x)
        means = self._means[items] @ x
        scores = means + deviations if self._rng is None else self._rng.normal(means, deviations)
        return Choice(np.argsort(-scores)[: self._places])

    def train(self, outcomes: Sequence[Outcome]) -> None:
        for outcome in outcomes:
            x = self._inputs[outcome.request.visitor]
            for rank, (item, click) in enumerate(
                zip(outcome.shown, outcome.clicks, strict=True), 1
            ):
                # Recursive least squares. A click at rank r counts r times, with r times the variance.
                direction = self._covariances[item] @ x
                gain = direction / (rank + direction @ x)
                self._means[item] += gain * (rank * click - self._means[item] @ x)
                self._covariances[item] -= np.outer(gain, direction)


def _sparse(records: Sequence[Record]) -> list[dict[str, float]]:
    """Encode records as named numbers: standardized floats, and a 1 for each categorical value."""
    encoded: list[dict[str, float]] = [{} for _ in records]
    for name, first in records[0].items():
        column = [record[name] for record in records]
        if isinstance(first, float):
            column = ((column - np.mean(column)) / (np.std(column) or 1.0)).tolist()
        for row, value in zip(encoded, column, strict=True):
            if isinstance(value, float):
                row[name] = value
            else:
                values = value if isinstance(value, list) else [value]
                row.update({f"{name}={value}": 1.0 for value in values})
    return encoded


_VW_SEPARATORS = str.maketrans(" :|", "___")


def _vw_text(features: dict[str, float]) -> str:
    return " ".join(f"{name.translate(_VW_SEPARATORS)}:{x:.5g}" for name, x in features.items())


AGENTS: dict[str, tuple[str, AgentFactory]] = {
    "trilith": ("Trilith", Trilith),
    "vw": ("Vowpal Wabbit, SquareCB", SquareCb),
    "linucb": ("LinUCB", partial(LinearBandit, width=1.0)),
    "thompson": ("linear Thompson", partial(LinearBandit, width=0.25, samples=True)),
    "random": ("random", RandomRanking),
}
