"""Match a stored PyTorch module's weights to a changed module, and verify the result (docs/design/pytorch.md#changes)."""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict, deque
from contextlib import suppress
from functools import lru_cache, partial, reduce
from operator import and_
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.model import BUFFER
from trilith.model.pytorch.changes.owners import Owners
from trilith.model.pytorch.changes.trace import Trace
from trilith.ps.store.module_change import ModuleChange, Move

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

# Relative to the largest logit. Sums in another order differ by about 1e-6.
_TOLERANCE = 3e-5
_NO_TRACE = (
    "the store has no trace of the previous module. Train once with the previous job file and code, "
    "which saves one"
)
_DECLARE = "if that follows from the features, declare its inputs in the module's feature_axes"


class _Version:
    """The stored or the changed module, with random weights and the labels of their indexes (model.pytorch.changes.owners)."""

    def __init__(self, trace: Trace, bits: Mapping[str, int], features: int, seed: int) -> None:
        self.trace, self.weights, rng = trace, {}, np.random.default_rng(seed)
        for name, shape in trace.variables.items():
            values = self.weights[name] = np.asarray(rng.random(shape, np.float32))
            # Variances must be positive, and positive biases keep most units active.
            values -= 0.5 if len(shape) > 1 else -0.2
            values *= 4 / math.sqrt(math.prod(shape[1:])) if len(shape) > 1 else 0.5
        owners = Owners(trace, bits, features)
        with suppress(Exception):  # without labels, only declared axes can change
            owners.infer(trace.sample_inputs(), self.weights)
        # An expert that no example was routed to has the same inputs as its siblings.
        for member in (r"(?<=\.)(\w+\.)\w+(?=\.\w+\.)", r"(\.)\d+"):  # of a dict, or of a list
            kinds = {n: (re.sub(member, r"\1", n, count=1), *s) for n, s in trace.variables.items()}
            known = {kinds[name]: axes for name, axes in owners.axes.items()}
            owners.axes = {n: known[kinds[n]] for n in kinds if kinds[n] in known} | owners.axes
        self.results, self.known = owners.results, {*owners.axes, *trace.declared}
        self.axes, self.owners = {}, {}
        for name, shape in trace.variables.items():
            axes = owners.axes.get(name) or [np.zeros(size, object) for size in shape or [1]]
            # An index that was not read has the label that the others share.
            self.axes[name] = [np.where(x < 0, np.array(reduce(and_, x), object), x) for x in axes]
            for axis, parts in trace.declared.get(name, ()):
                labels = [bits[part] if part else 0 for part, size in parts for _ in range(size)]
                self.axes[name][axis] = np.array(labels, object)
            self.owners[name] = reduce(and_, self.axes[name][0], features)

    def run(self, silent: Collection[str] = ()) -> list[Any]:
        return self.trace.replay(self.trace.sample_inputs(silent), self.weights)

    def predict(self, silent: Collection[str] = ()) -> Any:
        return self.run(silent)[self.trace.logits]


@lru_cache(maxsize=4)
def plan_change(
    stored: bytes, job: bytes, renamed: tuple[tuple[str, str], ...], reset: frozenset[str]
) -> ModuleChange:
    """Compare two encoded traces. `renamed` has the new and the old name of each renamed feature."""
    return _Planner(Trace.decode(stored), Trace.decode(job), dict(renamed), reset).plan()


class _Planner:
    def __init__(
        self, old: Trace, new: Trace, renamed: Mapping[str, str], reset: frozenset[str]
    ) -> None:
        self._names = {was: name for name, was in renamed.items()}
        self._reset = reset
        # The indexes of removed inputs along the last axis of stored variables.
        self._lost: dict[str, Any] = {}
        declared = [part for axes in old.declared.values() for _, parts in axes for part in parts]
        for entry in (*old.inputs, *declared):
            name = self._names.get(entry[0], entry[0])
            entry[0] = f"{name} (reset)" if name in reset else name
        before, now = ({name: shape for name, _, shape in trace.inputs} for trace in (old, new))
        bits: dict[str, int] = defaultdict(lambda: 2 << len(bits))
        self._bits, self._features = bits, sum(bits[name] for name in before | now)
        self._silent = before.keys() ^ now.keys()
        self._changed = sum(bits[name] for name in self._silent)
        self._resized = sum(bits[name] for name in now if before.get(name, now[name]) != now[name])
        self._must_verify = [name.removesuffix(" (reset)") for name in before] != [*now]
        self._old = _Version(old, bits, self._features, 0)
        self._new = _Version(new, bits, self._features, 1)
        self._operators = sum(bit for name, bit in bits.items() if name.endswith("()"))

    def plan(self) -> ModuleChange:
        old, new, sources = self._old, self._new, self._pair_variables()
        dropped, fresh = old.axes.keys() - sources.values(), new.axes.keys() - sources.keys()
        gone = self._changed | self._resized | sum(self._bits[name] for name in dropped)
        moves, unfit, guessed = {name: Move(None, [], []) for name in fresh}, {}, {}
        carried = {name: self._carry_over(name, source, gone) for name, source in sources.items()}
        shifted_sizes = {
            size
            for name, (axes, _) in carried.items()
            if self._must_verify or not (dropped or fresh or self._reset or self._resized)
            for size, (into, out_of) in zip(new.trace.variables[name], axes, strict=False)
            if (into == out_of).sum() < size
        }
        for name, (axes, is_explained) in carried.items():
            moves[name] = Move(source := sources[name], axes, [])
            was, now = old.trace.variables[source], new.trace.variables[name]
            # A layer in a branch that was not traced may read the inputs that moved elsewhere.
            may_shift = name not in new.known and not shifted_sizes.isdisjoint(now)
            if (is_explained and not may_shift) or name in self._reset:
                continue
            how = f"shape is {now} in the job, {was} in the store"
            how = "its stored weights were trained on other inputs" if was == now else how
            if self._must_verify and name in new.results and source in old.results:
                guessed[name] = f"{how}; {_DECLARE}"
            elif (dropped or fresh) and was != now and not self._must_verify:
                moves[name] = Move(None, [], [])  # another layer has taken its number
            else:
                unfit[name] = f"{how}; {_DECLARE}"
        try:
            problem = self._verify(moves)
        except Exception as error:  # noqa: BLE001  # from any operator
            problem = f"the module's operations cannot be replayed ({error})"
        if problem:
            unfit |= guessed
            for name in fresh:  # a layer of zeros might cut off all others
                if not new.owners[name] & self._changed:
                    moves[name].zeroed.clear()
        is_declared = new.trace.is_approximate and problem != _NO_TRACE
        is_waived = is_declared or not self._reset.isdisjoint(old.axes)
        is_rewired = not (fresh or dropped or unfit) and self._is_rewired(moves)
        is_rejected = bool(problem) and (self._must_verify or is_rewired) and not is_waived
        shifts = partial(_bias_shifts, old.trace, self._silent, self._lost)
        return ModuleChange(moves, unfit, problem, is_rejected, shifts if self._lost else None)

    def _is_rewired(self, moves: Mapping[str, Move]) -> bool:
        """Return whether an edit rearranges inputs. Other edits are meant to change the predictions."""
        before, now = (
            [re.sub(r"'tensor': \d+", "", str(step)) for step in version.trace.steps]
            for version in (self._old, self._new)
        )
        if now and before == now and self._old.results and not self._resized | self._changed:
            return True  # the same operations have other operands
        return any((np.diff(was) < 0).any() for move in moves.values() for _, was in move.axes)

    def _pair_variables(self) -> dict[str, str]:
        """Return each variable's stored name, which differs if a list of layers was renumbered."""
        old, new = self._old, self._new

        def role(version: _Version, name: str) -> object:
            words = ("" if w.isdecimal() else self._names.get(w, w) for w in name.split("."))
            return *words, version.owners[name], len(version.axes[name])

        before, now = [*old.axes], [*new.axes]
        had, has = (_with_counts([role(v, name) for name in v.axes]) for v in (old, new))
        matches = _match(had, has, {}) if old.results and new.results else {}
        sources = {now[at]: before[was] for at, was in matches.items()}
        for name in (new.axes.keys() - sources.keys()) & (old.axes.keys() - sources.values()):
            a, b = old.owners[name], new.owners[name]
            is_replaced = (a | b) & self._changed and not _are_nested(a, b)
            if len(old.axes[name]) == len(new.axes[name]) and not is_replaced:
                sources[name] = name
        return sources

    def _carry_over(self, name: str, source: str, gone: int) -> tuple[list[Any], bool]:
        """Copy a variable's random weights to the changed module.

        Returns the matching indexes of each axis, and whether the labels explain all other indexes.
        """
        old, new = np.atleast_1d(self._old.weights[source], self._new.weights[name])
        axes, is_explained = [], True
        for axis, now in enumerate(self._new.axes[name]):
            before = self._old.axes[source][axis]
            matches = sorted(self._match_axis(before, now).items())
            into, out_of = np.array(matches, np.int64).reshape(-1, 2).T
            axes.append((into, out_of))
            lost, kept = np.delete(np.arange(len(before)), out_of), set(now[into])
            is_gone = before[lost] & gone != 0
            is_wider = any(x in kept and not x & self._resized for x in np.delete(now, into))
            is_explained &= is_gone.all() and not is_wider
        if is_gone.any() and source in self._old.results:
            self._lost[source] = lost[is_gone]
        target, origin = (np.ix_(*side) for side in zip(*axes, strict=True))
        new[target] = old[origin]
        is_known = name in self._new.known and source in self._old.known
        return axes, is_explained if is_known else old.shape == new.shape

    def _match_axis(self, before: Any, now: Any) -> dict[int, int]:
        """Match indexes with equal labels, then with equal features, and then with more or fewer features."""
        old, new = before & self._features, now & self._features
        if len(old) == len(new) and not self._changed and Counter(before) != Counter(now):
            is_same = np.array_equal(before | self._operators, now | self._operators)
            if is_same or (Counter(old) != Counter(new) and all(map(_are_nested, old, new))):
                return {at: at for at in range(len(new))}  # other code computes the same inputs
        matches = _match(old, new, _match(_with_counts(before), _with_counts(now), {}))
        left, wanted = (
            sorted({*range(len(x))} - {*taken}, key=lambda at: (x[at] & self._changed > 0, at))
            for x, taken in ((old, matches.values()), (new, matches))
        )
        for at in wanted:
            if (was := next((i for i in left if _are_nested(old[i], new[at])), None)) is not None:
                left.remove(was)
                matches[at] = was
        return matches

    def _verify(self, moves: Mapping[str, Move]) -> str:
        """Choose the new weights that start at zero. Return how the predictions still differ, if they do."""
        old, new = self._old, self._new
        if not (old.trace.steps and new.trace.steps):
            return _NO_TRACE if new.trace.steps else "the module's operations cannot be traced"
        for name, lost in self._lost.items():
            if name.endswith(".running_mean"):  # a normalized input is silent after its batch norm
                bias = f"module.{name.removeprefix(BUFFER).removesuffix('running_mean')}bias"
                old.weights[name][lost] = old.weights.get(bias, old.weights[name])[lost] = 0
        shifts = _bias_shifts(old.trace, self._silent, self._lost, old.weights)
        for name, move in moves.items():
            if move.source in shifts:
                into, out_of = move.axes[-1]
                new.weights[name][..., into] += shifts[move.source][out_of]
        logits, expected = self._zero_new_weights(moves), old.predict(self._silent)
        if _are_close(expected, logits) or _are_close(expected, new.predict(self._silent)):
            # A constant would pass any comparison.
            is_constant = expected.equal(expected.roll(1, 0)) and not self._reset
            is_lost = is_constant and any(move.zeroed for move in moves.values())
            return "no layer works without the removed features" if is_lost else ""
        before, now = old.run(self._silent), new.run(self._silent)
        for name, at in new.results.items():
            source, axes, *_ = moves[name]
            if source in old.results and np.array_equal(*axes[0]):
                was = before[old.results[source]]
                if was.shape == now[at].shape and not _are_close(was, now[at]):
                    return f"the layer of {name} computes other values than before"
        return "the module computes other logits than before"

    def _zero_new_weights(self, moves: Mapping[str, Move]) -> Any:
        """Zero the last weights on each new path, and return the logits. Two zeros in a row would never train."""
        new, logits = self._new, self._new.predict()
        for name in reversed(new.results | new.axes):
            move, weights = moves[name], np.atleast_1d(new.weights[name])
            if name.startswith(BUFFER) or not (move.source or self._changed):
                continue
            axes: list[Any] = move.axes or [([], [])]
            for axis, (kept, _) in reversed([*enumerate(axes)]):
                added = np.delete(np.arange(weights.shape[axis]), kept)
                if added.size:
                    view, previous = weights.swapaxes(0, axis), logits
                    saved, view[added] = view[added], 0
                    is_unread = name not in new.results and axis > 0
                    if (logits := new.predict()).equal(previous) and not is_unread:
                        view[added] = saved
                    else:
                        move.zeroed.append((axis, added))
        return logits


def _bias_shifts(
    trace: Trace, silent: Collection[str], lost: Mapping[str, Any], stored: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the constant that each linear layer got from silent inputs, which its bias must now supply."""
    weights, shifts = {}, {}
    for name, shape in trace.variables.items():
        values = stored.get(name, np.zeros(shape, np.float32))
        weights[name] = values.ravel()[-math.prod(shape) :].reshape(shape).copy()
        if name.endswith("running_mean") and name in lost:
            weights[name][lost[name]] = 0  # a normalized input is silent at its mean
    names = {values.ctypes.data: name for name, values in weights.items()}

    def observe(_: Any, arguments: dict[str, Any], __: Any) -> None:
        if arguments.keys() == {"self", "mat1", "mat2"}:
            bias, name = (names.get(arguments[key].data_ptr(), "") for key in ("self", "mat2"))
            if bias and name in lost and arguments["mat2"].stride(0) == 1:
                x = arguments["mat1"].numpy()[:, lost[name]]
                is_constant = np.isclose(x, x[0]).all(0) & np.isfinite(x[0])
                shifts[bias] = weights[name][:, lost[name]] @ np.where(is_constant, x[0], 0)

    with suppress(Exception):  # the verification reports a trace that cannot be replayed
        trace.replay(trace.sample_inputs(silent), weights, observe)
    return shifts


def _match(old: Sequence[Any], new: Sequence[Any], matches: dict[int, int]) -> dict[int, int]:
    """Extend a map from new to old indexes by those with equal keys, in order."""
    free, taken = defaultdict[Any, deque[int]](deque), set(matches.values())
    for at, key in enumerate(old):
        if at not in taken:
            free[key].append(at)
    keys = ((at, key) for at, key in enumerate(new) if at not in matches)
    return matches | {at: free[key].popleft() for at, key in keys if free[key]}


def _with_counts(keys: Sequence[Any]) -> list[Any]:
    counts = Counter(keys)
    return [(key, counts[key]) for key in keys]


def _are_nested(a: int, b: int) -> bool:
    return a & b in (a, b)


def _are_close(a: Any, b: Any) -> bool:
    return a.shape == b.shape and bool((a - b).abs().max() <= _TOLERANCE * (1 + a.abs().max()))
