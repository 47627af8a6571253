"""All kernels, and the types of the arguments that they are called with."""

from __future__ import annotations

import inspect
import pkgutil
from dataclasses import dataclass
from importlib import import_module
from typing import Any, get_args, get_type_hints

import numba
import numpy as np

from trilith.ps import arrays
from trilith.ps.kernel_folder import PACKAGES
from trilith.ps.kernels.jit import KERNELS


@dataclass(frozen=True, slots=True)
class _Unlike:
    """The parameters of a call, by name, that are not what their annotations say: a flat array that can be written, or a number.

    matrices, cubes: have two and three dimensions. read_only: lie in Arrow's buffers, or in bytes.
    """

    matrices: str = ""
    cubes: str = ""
    read_only: str = ""


_typeof: Any = numba.typeof  # numba's own annotations stop short of it
_PLAIN = _Unlike()
_TEXTS = [_Unlike(read_only="starts text")]
_BODY = [_Unlike(read_only="body")]
_SCORES = [_Unlike("values quantiles out")]
# Each way in which a kernel is called; of all that are not here, _PLAIN. tests/cluster/test_ahead.py holds it against the calls
# that tests have made.
_CALLS = {
    "model.kernels.fids.fids_of_texts": _TEXTS,
    "model.kernels.fids.fids_of_words": [_PLAIN, _Unlike(read_only="words")],
    "model.kernels.layers.bias_relu": [_Unlike("h")],
    "model.kernels.layers.cross": [_Unlike("x0 x z out")],
    "model.kernels.layers.cross_gradient": [_Unlike("x0 z dout dx0 dz")],
    "model.kernels.layers.relu_gradient": [_Unlike("h dh")],
    "model.kernels.numbers.decimals": _TEXTS,
    "model.kernels.numbers.whole_numbers": _TEXTS,
    "model.kernels.pages.within_pages": [_Unlike("measured inputs out")],
    "model.kernels.scores.normal_scores": _SCORES,
    "model.kernels.scores.normal_scores_of_few": _SCORES,
    "model.kernels.tallies.inputs_of_few": [_Unlike("places measures measured inputs out")],
    "model.kernels.tallies.measure": [_Unlike("places happened measures out")],
    "ps.kernels.memories.add_memories": [_PLAIN, _Unlike(read_only="more")],
    "ps.kernels.merge.absorb": [
        _Unlike(read_only="removed new_fids new_last_seen_s new_weights new_state")
    ],
    "ps.kernels.routing.fill_buckets": [_PLAIN, _Unlike(read_only="fids")],
    "ps.kernels.tallies.add_tallies": [_PLAIN, _Unlike(read_only="more")],
    "serving.kernels.ids.read_features": _BODY,
    "serving.kernels.ids.read_few_features": _BODY,
    "serving.kernels.wire.read_outline": _BODY,
    "worker.kernels.clicks.make_clicks": [_Unlike("integers reals noise")],
    "worker.kernels.clicks.make_wide_clicks": [_Unlike("categories numbers")],
    "worker.kernels.joining.choose_actions": [_Unlike("out_values out_delays_us")],
    "worker.kernels.joining.entries_of": [_Unlike("keys")],
    "worker.kernels.popularity.score_by_clicks": [_Unlike("scores", cubes="histogram")],
    "worker.kernels.ranking.compare_impressions": [_Unlike("others sums")],
    "worker.kernels.ranking.rank_impressions": [_Unlike("sums")],
}


def all_kernels() -> dict[str, Any]:
    """numba's dispatchers, by name: ps.kernels.pull.pull."""
    for name in PACKAGES:
        package = import_module(f"trilith.{name}.kernels")
        for module in pkgutil.iter_modules(package.__path__):
            import_module(f"{package.__name__}.{module.name}")
    return dict(sorted(KERNELS.items()))


def signatures_of(name: str) -> list[tuple[Any, ...]]:
    """numba's types of the arguments, for each way in which one of all_kernels() is called."""
    fn = KERNELS[name].py_func
    hints = get_type_hints(fn, localns=vars(arrays))
    return [
        tuple(_typeof(_made_up(one, hints[one], call)) for one in inspect.signature(fn).parameters)
        for call in _CALLS.get(name, [_PLAIN])
    ]


def _made_up(name: str, hint: Any, call: _Unlike) -> object:
    """A value for a parameter."""
    if hint == arrays.Int:
        return 0
    if not get_args(hint):
        if not issubclass(hint, tuple):
            return hint()
        fields = get_type_hints(hint, localns=vars(arrays))
        return hint(*(_made_up(*field, _PLAIN) for field in fields.items()))
    # An array: ndarray[shape, dtype[kind]], or NDArray[kind] where that is an alias of its own.
    kind = get_args(hint)[-1]
    dimensions = 3 if name in call.cubes.split() else 2 if name in call.matrices.split() else 1
    array = np.zeros((2,) * dimensions, next(iter(get_args(kind)), kind))
    array.flags.writeable = name not in call.read_only.split()
    return array
