"""Convert between report dataclasses and the admin service's protobuf messages.

A report and its message have the same class name and field names, so a new field only needs adding to both.
Types that protobuf represents differently have converters in _CUSTOM_CONVERTERS.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from trilith.base.errors import SpecError
from trilith.cluster.admin import admin_pb2 as pb
from trilith.cluster.admin import loop_messages
from trilith.cluster.coordinator.loop.reports import (
    FeatureInfo,
    LoopState,
    TableInfo,
    TablesSchema,
    WriterStart,
)
from trilith.cluster.coordinator.reports import (
    Checkpoint,
    FailoverReport,
    ForgetReport,
    GuardStatus,
    JobStatus,
    ModelScore,
    ModelValue,
    Operation,
    Problem,
    PruneReport,
    RemainingData,
    ReshardReport,
    RollbackReport,
    ScaleReport,
    ServedModel,
    Trainer,
)
from trilith.ingest.joiner.balance import Balance
from trilith.ps.status import (
    InspectedRow,
    InspectedSlot,
    ReplicaStatus,
    ShardStatus,
    StoreStatus,
    TableStatus,
)
from trilith.worker.metrics.label_metrics import LabelMetrics, PeriodMetrics, SliceMetrics

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from google.protobuf.message import Message

    from trilith.cluster.coordinator.reports import Pausable

_Converter = Callable[[Any], Any]

_PAUSABLE: dict[Pausable, pb.Pausable.ValueType] = {
    "training": pb.PAUSABLE_TRAINING,
    "publishing": pb.PAUSABLE_PUBLISHING,
}


def report_to_proto[M: Message](kind: type[M], report: object) -> M:
    """Convert a report to a protobuf message. Fields that are None stay unset."""
    message: M = kind(**PAIRS[kind.DESCRIPTOR.name].to_dict(report))
    return message


def report_from_proto[Report](kind: type[Report], message: Message) -> Report:
    """Convert a protobuf message to a report, with sequences as tuples and mappings sorted.

    Fields that an older sender omits are None or zero. Raises SpecError for an unknown Pausable value.
    """
    report: Report = PAIRS[kind.__name__].decode(message)
    return report


def encode_pause_target(what: Pausable) -> pb.Pausable.ValueType:
    return _PAUSABLE[what]


def decode_pause_target(number: pb.Pausable.ValueType) -> Pausable:
    """Convert a protobuf enum value to "training" or "publishing". Raises SpecError if it is unknown."""
    for name, known in _PAUSABLE.items():
        if known == number:
            return name
    raise SpecError(f"cannot pause or resume {number}; give 1 (training) or 2 (publishing)")


def encode_ranges(ranges: Iterable[tuple[int, int]]) -> pb.Ranges:
    return pb.Ranges(ranges=[pb.Range(begin=begin, end=end) for begin, end in ranges])


def decode_ranges(message: pb.Ranges) -> tuple[tuple[int, int], ...]:
    return tuple((span.begin, span.end) for span in message.ranges)


def _decode_metric(message: pb.Metric) -> float | None:
    return message.value if message.HasField("value") else None


class ReportCodec:
    """Converts between a report class and its message. Raises TypeError if their fields differ."""

    def __init__(self, report: type[Any], message: type[Message]) -> None:
        self.report = report
        self.message = message
        descriptors = message.DESCRIPTOR.fields_by_name
        self._names = [field.name for field in fields(report)]
        if unpaired := set(self._names) ^ set(descriptors):
            raise TypeError(
                f"{report.__name__} and its protobuf message must have the same fields, but differ in "
                f"{sorted(unpaired)}"
            )
        # Reads all fields of a report or of a message, as a tuple in the order of `_names`.
        self._values = attrgetter(*self._names)
        # Precompute which fields are optional and which need converting.
        converters = {name: _field_converters(descriptors[name]) for name in self._names}
        self._optional = [name for name in self._names if descriptors[name].has_presence]
        self._field_encoders = [
            (name, encode) for name, (encode, _) in converters.items() if encode
        ]
        self._field_decoders = [
            (name, decode) for name, (_, decode) in converters.items() if decode
        ]

    def to_dict(self, report: object) -> dict[str, Any]:
        """Return the message's fields as a dict, which protobuf also accepts for a nested message."""
        values = dict(zip(self._names, self._values(report), strict=True))
        for name, encode in self._field_encoders:
            if values[name] is not None:
                values[name] = encode(values[name])
        return values

    def decode(self, message: Message) -> Any:
        """Return the report for a message. An optional field that is unset becomes None."""
        values = dict(zip(self._names, self._values(message), strict=True))
        values |= {name: None for name in self._optional if not message.HasField(name)}
        for name, decode in self._field_decoders:
            if values[name] is not None:
                values[name] = decode(values[name])
        return self.report(**values)


def _field_converters(field: Any) -> tuple[_Converter | None, _Converter | None]:
    """Return the (encode, decode) functions for a FieldDescriptor. None means no conversion."""
    kind = field.message_type or field.enum_type
    # A scalar field needs no conversion, but a repeated one is decoded to a tuple.
    if kind is None:
        return None, tuple if field.is_repeated else None
    # Protobuf describes a map as repeated entries with a key and a value. Only the values are converted.
    if field.message_type and kind.GetOptions().map_entry:
        encode, decode = _field_converters(kind.fields_by_name["value"])
        encode_map = None if encode is None else partial(_map_values, encode)
        return encode_map, partial(_map_values, decode)

    codec = PAIRS.get(kind.name)
    encode, decode = (codec.to_dict, codec.decode) if codec else _CUSTOM_CONVERTERS[kind.name]
    if field.is_repeated:
        return partial(map, encode), lambda values: tuple(map(decode, values))
    return encode, decode


def _map_values(convert: _Converter | None, mapping: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return a copy of a mapping, sorted by key, with its values converted unless `convert` is None."""
    items = sorted(mapping.items())
    return dict(items) if convert is None else {key: convert(value) for key, value in items}


# The (encode, decode) functions of the protobuf types that have no report class.
_CUSTOM_CONVERTERS: dict[str, tuple[_Converter, _Converter]] = {
    "Metric": (lambda value: pb.Metric(value=value), _decode_metric),
    "Pausable": (encode_pause_target, decode_pause_target),
    "Ranges": (encode_ranges, decode_ranges),
    "LoopPosition": (loop_messages.encode_position, loop_messages.decode_position),
    "Routing": (loop_messages.encode_routing, loop_messages.decode_routing),
    "ShardAccess": (loop_messages.encode_access, loop_messages.decode_access),
    "TableOptimizer": (loop_messages.encode_optimizer, loop_messages.decode_optimizer),
}
# The codec of each report, by class name. Creating a codec looks up those of its nested reports, so these must be
# listed before the reports that contain them.
PAIRS: dict[str, ReportCodec] = {}
for _kind in (
    InspectedRow,
    InspectedSlot,
    TableStatus,
    Checkpoint,
    PruneReport,
    RemainingData,
    ForgetReport,
    RollbackReport,
    ReshardReport,
    ScaleReport,
    FailoverReport,
    ShardStatus,
    ReplicaStatus,
    StoreStatus,
    GuardStatus,
    PeriodMetrics,
    SliceMetrics,
    LabelMetrics,
    ModelScore,
    ModelValue,
    Trainer,
    ServedModel,
    Operation,
    Problem,
    Balance,
    JobStatus,
    FeatureInfo,
    TableInfo,
    TablesSchema,
    LoopState,
    WriterStart,
):
    PAIRS[_kind.__name__] = ReportCodec(_kind, getattr(pb, _kind.__name__))
