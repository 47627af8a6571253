"""Reports of a job to and from the messages of its admin service, by what the messages say of their fields.

A report and its message have the same name, and so have their fields: whoever adds one to both is done. Kinds of value that
a message spells otherwise have a rule (_RULES).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, TypeVar

from trilith.base.errors import SpecError
from trilith.cluster.admin import admin_pb2 as pb
from trilith.cluster.coordinator.reports import (
    Checkpoint,
    FailoverReport,
    GuardStatus,
    JobStatus,
    ModelScore,
    Operation,
    Problem,
    PruneReport,
    ReshardReport,
    RollbackReport,
    ServedModel,
    Trainer,
)
from trilith.ps.status import (
    InspectedRow,
    InspectedSlot,
    ReplicaStatus,
    ShardStatus,
    StoreStatus,
    TableStatus,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from google.protobuf.message import Message

    from trilith.cluster.coordinator.reports import Pausable

_Report = TypeVar("_Report")
_Message = TypeVar("_Message", bound="Message")
_Change = Callable[[Any], Any]

_PAUSABLE: dict[Pausable, pb.Pausable.ValueType] = {
    "training": pb.PAUSABLE_TRAINING,
    "publishing": pb.PAUSABLE_PUBLISHING,
}


def message_of(kind: type[_Message], report: object) -> _Message:
    """The message of that kind that says what the report does. None: the field is absent."""
    message: _Message = kind(**PAIRS[kind.DESCRIPTOR.name].said(report))
    return message


def report_of(kind: type[_Report], message: Message) -> _Report:
    """The report that a message holds, sequences as tuples, mappings sorted. What an older program did not send is absent
    or zero. Raises SpecError if a newer one paused what this one does not know.
    """
    report: _Report = PAIRS[kind.__name__].read(message)
    return report


def pausable_message(what: Pausable) -> pb.Pausable.ValueType:
    """What to pause, as its number."""
    return _PAUSABLE[what]


def pausable_of(number: pb.Pausable.ValueType) -> Pausable:
    """What to pause. Raises SpecError for an unknown number."""
    for name, known in _PAUSABLE.items():
        if known == number:
            return name
    raise SpecError(f"{number} is neither training (1) nor publishing (2); set what to pause")


def ranges_message(ranges: Iterable[tuple[int, int]]) -> pb.Ranges:
    """Offsets of a partition, as [begin, end)."""
    return pb.Ranges(ranges=[pb.Range(begin=begin, end=end) for begin, end in ranges])


def ranges_of(message: pb.Ranges) -> tuple[tuple[int, int], ...]:
    """Offsets of a partition, as [begin, end)."""
    return tuple((one.begin, one.end) for one in message.ranges)


def _metric_of(message: pb.Metric) -> float | None:
    return message.value if message.HasField("value") else None


class Pair:
    """A class of reports and its message. Raises TypeError if one has a field that the other lacks."""

    def __init__(self, report: type[Any], message: type[Message]) -> None:
        self.report, self.message = report, message
        described = message.DESCRIPTOR.fields_by_name
        self._names = [field.name for field in fields(report)]
        if unpaired := set(self._names) ^ set(described):
            raise TypeError(f"{report.__name__} and its message differ in {sorted(unpaired)}")
        self._values = attrgetter(*self._names)
        # With their places: those that may be absent, and how those are said and read that are not plain values.
        rules = [(place, name, *_rule(described[name])) for place, name in enumerate(self._names)]
        self._optional = [
            (place, name) for place, name, *_ in rules if described[name].has_presence
        ]
        self._to_say = [(name, say) for _, name, say, _ in rules if say is not None]
        self._to_read = [(place, read) for place, _, _, read in rules if read is not None]

    def said(self, report: object) -> dict[str, Any]:
        """What the message is made of; inside another message it stands for it."""
        said = dict(zip(self._names, self._values(report), strict=True))
        for name, say in self._to_say:
            if said[name] is not None:
                said[name] = say(said[name])
        return said

    def read(self, message: Message) -> Any:
        values = list(self._values(message))
        for place, name in self._optional:
            if not message.HasField(name):
                values[place] = None
        for place, read in self._to_read:
            if values[place] is not None:
                values[place] = read(values[place])
        return self.report(*values)


def _rule(field: Any) -> tuple[_Change | None, _Change | None]:
    """How values of a field (a FieldDescriptor) are said, and how they are read; None: as they are."""
    kind = field.message_type or field.enum_type
    if kind is None:
        return None, tuple if field.is_repeated else None
    if field.message_type and kind.GetOptions().map_entry:
        say, read = _rule(kind.fields_by_name["value"])
        return say and partial(_each, say), partial(_each, read)
    pair = PAIRS.get(kind.name)
    say, read = (pair.said, pair.read) if pair else _RULES[kind.name]
    if field.is_repeated:
        return partial(map, say), lambda values: tuple(map(read, values))
    return say, read


def _each(change: _Change | None, values: Mapping[Any, Any]) -> dict[Any, Any]:
    pairs = sorted(values.items())
    return dict(pairs) if change is None else {key: change(value) for key, value in pairs}


_RULES: dict[str, tuple[_Change, _Change]] = {
    "Metric": (lambda value: {"value": value}, _metric_of),
    "Pausable": (pausable_message, pausable_of),
    "Ranges": (ranges_message, ranges_of),
}
# Those that others hold come first.
PAIRS: dict[str, Pair] = {}
for _kind in (
    InspectedRow,
    InspectedSlot,
    TableStatus,
    Checkpoint,
    PruneReport,
    RollbackReport,
    ReshardReport,
    FailoverReport,
    ShardStatus,
    ReplicaStatus,
    StoreStatus,
    GuardStatus,
    ModelScore,
    Trainer,
    ServedModel,
    Operation,
    Problem,
    JobStatus,
):
    PAIRS[_kind.__name__] = Pair(_kind, getattr(pb, _kind.__name__))
