"""Match the indexes of a stored variable to those of the job's variable, by their owners.

The *owners* of an index are the features, labels, variables and operators that all its weights belong to, as a bit
set. `before` and `now` hold one set for each index of the stored axis and of the job's axis. For example, [item,
price] and [item, brand, price] give the matches {0: 0, 2: 1}, from new index to stored index.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.models.pytorch.changes.owner_sets import are_nested
from trilith.ps.store.changes.module_change import AxisMatch, Move

if TYPE_CHECKING:
    from collections.abc import Collection, Hashable, Mapping, Sequence

    from trilith.base.arrays import I64
    from trilith.model.models.pytorch.changes.job_edit import JobEdit
    from trilith.model.models.pytorch.changes.owner_sets import OwnerSet, OwnerSets


class VariableMatch(NamedTuple):
    """The matching indexes of a variable.

    is_explained: Whether the edit accounts for all indexes without a match.
    removed_inputs: The stored indexes along the last axis whose owners are gone.
    """

    axes: list[AxisMatch]
    is_explained: bool
    removed_inputs: I64


def match_variable(
    old: Sequence[OwnerSets], new: Sequence[OwnerSets], edit: JobEdit, gone: OwnerSet
) -> VariableMatch:
    """Match each axis of a variable. `gone` holds the owners whose stored indexes may be dropped."""
    axes = []
    is_explained = True
    for before, now in zip(old, new, strict=True):
        pairs = sorted(_match_axis(before, now, edit).items())
        match = AxisMatch(*np.array(pairs, np.int64).reshape(-1, 2).T)
        axes.append(match)

        dropped = np.delete(np.arange(len(before)), match.stored)
        is_gone = (before[dropped] & gone) != 0

        # A new index with the owners of a kept one is a further unit of a layer, and no new input.
        # A resized feature is the exception, because its added inputs have the owners of its kept ones.
        added_owners = set(np.delete(now, match.new))
        kept_owners = set(now[match.new])
        repeated = added_owners & kept_owners
        is_wider = any(not owners & edit.resized for owners in repeated)
        if is_wider or not is_gone.all():
            is_explained = False

    # After the loop, `dropped` and `is_gone` describe the last axis.
    return VariableMatch(axes, is_explained, removed_inputs=dropped[is_gone])


def whole_move(source: str, shape: Sequence[int]) -> Move:
    """Return the move that copies a stored variable unchanged."""
    return Move(source, [AxisMatch(np.arange(size), np.arange(size)) for size in shape or (1,)])


def match_equal_keys[Item](
    old: Mapping[Item, Hashable], new: Mapping[Item, Hashable], matches: Mapping[Item, Item]
) -> dict[Item, Item]:
    """Extend a map from new to old items by the unmatched items with equal keys, in order."""
    taken = set(matches.values())
    free: dict[Hashable, deque[Item]] = defaultdict(deque)
    for item, key in old.items():
        if item not in taken:
            free[key].append(item)

    extended = dict(matches)
    for item, key in new.items():
        if item not in matches and free[key]:
            extended[item] = free[key].popleft()
    return extended


def with_counts[Item](keys: Mapping[Item, Hashable]) -> dict[Item, Hashable]:
    """Add its frequency to each key, so that only groups of equal size match."""
    counts = Counter(keys.values())
    return {item: (key, counts[key]) for item, key in keys.items()}


def _match_axis(before: OwnerSets, now: OwnerSets, edit: JobEdit) -> dict[int, int]:
    """Match indexes with equal owners, then with equal features, and then with more or fewer features.

    Labels count as features here.
    """
    if _is_recomputed_in_place(before, now, edit):
        return {index: index for index in range(len(now))}

    old_owners = dict(enumerate(before))
    new_owners = dict(enumerate(now))
    matches = match_equal_keys(with_counts(old_owners), with_counts(new_owners), {})

    old_features = dict(enumerate(before & edit.features_and_labels))
    new_features = dict(enumerate(now & edit.features_and_labels))
    matches = match_equal_keys(old_features, new_features, matches)

    # Each remaining index takes the first free stored index whose features contain its own, or are among them.
    free = _unmatched(old_features, matches.values(), edit)
    for index in _unmatched(new_features, matches.keys(), edit):
        for stored in free:
            if are_nested(old_features[stored], new_features[index]):
                matches[index] = stored
                free.remove(stored)
                break
    return matches


def _is_recomputed_in_place(before: OwnerSets, now: OwnerSets, edit: JobEdit) -> bool:
    """Return whether other code computes the same inputs in the same order, as after a new activation."""
    # Indexes may have moved if features or labels were added or removed, or if the size differs. If both axes have
    # the same sets, matching by owners finds all of them.
    if edit.changed or len(before) != len(now) or Counter(before) == Counter(now):
        return False

    # Setting all operator bits on both sides compares the other owners alone.
    operators = edit.bits.every("operator")
    if np.array_equal(before | operators, now | operators):
        return True

    # Otherwise, each index must have only gained or only lost features, in a way that no reordering explains.
    old_features = before & edit.features_and_labels
    new_features = now & edit.features_and_labels
    may_be_reordered = Counter(old_features) == Counter(new_features)
    return not may_be_reordered and all(map(are_nested, old_features, new_features, strict=False))


def _unmatched(owners: Mapping[int, OwnerSet], taken: Collection[int], edit: JobEdit) -> list[int]:
    """Return the indexes that are not taken, with those of added and removed features last."""
    indexes = sorted(owners.keys() - set(taken))
    return sorted(indexes, key=lambda index: bool(owners[index] & edit.changed))
