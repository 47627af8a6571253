"""Find the stored variable that each of the job's variables continues.

An edit of a job or of its module can rename, add and remove variables. To keep the trained weights, each variable of
the `new` module is paired with one of the `old`, stored module, by its name or by how the module uses it. `sources`
maps new names to old ones, and holds the pairs that were found so far.

Each pass gives the variables a key, and pairs the unpaired ones with equal keys. with_counts() adds to each key the
number of variables that have it, so that only groups of equal size match.

An OwnerSet is an integer with one bit for each feature, label, variable and operator. `version.axes[name]` has an
array for each axis of a variable, with one OwnerSet for each index: what the weights at that index belong to. The
*owners* of a whole variable (owners_of) are only the features and labels that all its weights belong to.
`edit.changed` is the set of the added, removed and reset features, and of the added and removed labels.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from trilith.model.models.pytorch.changes.matching import match_equal_keys, with_counts
from trilith.model.models.pytorch.changes.owner_sets import are_nested
from trilith.model.models.pytorch.changes.trace import VariableName

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Hashable, Mapping

    from trilith.model.models.pytorch.changes.job_edit import JobEdit
    from trilith.model.models.pytorch.changes.owner_sets import OwnerSet
    from trilith.model.models.pytorch.changes.trace import Shape
    from trilith.model.models.pytorch.changes.version import Version


class _Use(NamedTuple):
    """The properties of a variable that do not depend on its name.

    role: Whether it is a parameter or a buffer, its rank, and the operator that reads it.
    owners: The features and labels that own all of it.
    inputs: The distinct sets of features, labels and operators that the indexes of its last axis belong to.
    shapes: Its shape, and those of the variables in the same computation, such as a weight's bias.
    """

    role: Hashable
    owners: OwnerSet
    inputs: frozenset[OwnerSet]
    shapes: tuple[Shape, ...]


def pair_by_name(
    old: Version, new: Version, edit: JobEdit, sources: Mapping[str, str]
) -> dict[str, str]:
    """Extend a map from the job's variables to stored ones with the same name.

    The first pass compares owners instead of list indexes. For example, a module has one layer for each feature, and
    the first feature is removed. The new `layers.0` then continues the stored `layers.1`, which has the same owner.
    """
    sources = dict(sources)
    # `first_results` is empty if a module could not be traced, in which case no owners were inferred.
    are_both_traced = old.first_results and new.first_results
    if are_both_traced:
        sources = match_equal_keys(_name_keys(old, edit), _name_keys(new, edit), sources)

    # Pair the remaining variables whose parsed names are equal.
    free = {VariableName.parse(name): name for name in old.axes.keys() - sources.values()}
    for name in new.axes:
        source = free.get(VariableName.parse(name))
        if source is None or name in sources:
            continue

        # The name may have passed to another kind of layer, or to the layer of another feature. If one set of owners
        # contains the other, as with {a} and {a, b}, the layer has only gained or lost owners, and is taken to be the
        # same. With {a} and {b}, of which one was added or removed, it belongs to another feature or label.
        before = old.owners_of(source)
        now = new.owners_of(name)
        has_changed_owner = (before | now) & edit.changed
        has_other_owner = has_changed_owner and not are_nested(before, now)
        has_same_rank = len(old.axes[source]) == len(new.axes[name])
        if has_same_rank and not has_other_owner:
            sources[name] = source
    return sources


def pair_by_use(
    old: Version, new: Version, edit: JobEdit, sources: Mapping[str, str]
) -> dict[str, str]:
    """Extend a map from the job's variables to stored ones, by ever looser criteria. Ties go by the order of use."""
    if not (old.trace.steps and new.trace.steps):
        return match_equal_keys(_shape_keys(old), _shape_keys(new), sources)

    criteria: list[Callable[[_Use], Hashable]] = [
        lambda use: use,
        lambda use: (use.role, use.owners, use.shapes),
    ]
    if edit.changed or edit.resized:  # these explain other shapes and owners
        criteria += [lambda use: (use.role, use.owners), lambda use: use.role]

    old_uses = _describe_uses(old, edit)
    new_uses = _describe_uses(new, edit)
    for criterion in criteria:
        old_keys = _use_keys(old_uses, criterion, set(sources.values()))
        new_keys = _use_keys(new_uses, criterion, sources)
        sources = match_equal_keys(with_counts(old_keys), with_counts(new_keys), sources)

    # The passes above pair only groups of equal size. If layers were also added or removed, the groups differ in size,
    # so this last pass pairs the variables with identical uses in order, however many there are.
    return match_equal_keys(old_uses, new_uses, sources)


def _name_keys(version: Version, edit: JobEdit) -> dict[str, Hashable]:
    """Return each variable's name without list indexes, its owners and its rank."""
    keys = {}
    for name, axes in version.axes.items():
        kind, layer, attribute = VariableName.parse(name)
        words = ["" if word.isdecimal() else word for word in (*layer, attribute)]
        path = tuple(edit.new_names.get(word, word) for word in words)
        keys[name] = (kind, path, version.owners_of(name), len(axes))
    return with_counts(keys)


def _shape_keys(version: Version) -> dict[str, Hashable]:
    """Return the only properties that identify a renamed variable without a trace of its use."""
    shapes = sorted(version.trace.variables.items())
    parts = ((name, VariableName.parse(name), shape) for name, shape in shapes)
    return with_counts({name: (part.kind, part.attribute, shape) for name, part, shape in parts})


def _describe_uses(version: Version, edit: JobEdit) -> dict[str, _Use]:
    """Describe the variables in the order of use, except for those of added or removed features and labels."""
    trace = version.trace
    names = trace.in_order_of_use(trace.variables)
    # The bits of variables stand for their names, on which a _Use must not depend. This mask clears those bits.
    variable_bits = edit.bits.every("variable")
    without_variables = ~variable_bits

    # `first_results` has the first tensor that the trace computes from each variable. Variables with the same one, such
    # as a weight and its bias, form a group. An unread variable forms its own group, under its name.
    computations = {name: version.first_results.get(name, name) for name in names}
    shapes = defaultdict(list)
    for name in names:
        shapes[computations[name]].append(trace.variables[name])

    return {
        name: _Use(
            role=(
                VariableName.parse(name).kind,
                len(version.axes[name]),
                trace.first_operator(name),
            ),
            owners=version.owners_of(name),
            inputs=frozenset(version.axes[name][-1] & without_variables),
            shapes=(trace.variables[name], *shapes[computations[name]]),
        )
        for name in names
        if not version.owners_of(name) & edit.changed
    }


def _use_keys(
    uses: Mapping[str, _Use], criterion: Callable[[_Use], Hashable], taken: Collection[str]
) -> dict[str, Hashable]:
    return {name: criterion(use) for name, use in uses.items() if name not in taken}
