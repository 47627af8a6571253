"""A plain reference for tf.train.Example and TFRecord, built on the protobuf library."""

import struct
from functools import cache

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format

_SCHEMA = """
name: "example.proto" syntax: "proto3"
message_type {name: "B" field {name: "value" number: 1 label: LABEL_REPEATED type: TYPE_BYTES}}
message_type {name: "F" field {name: "value" number: 1 label: LABEL_REPEATED type: TYPE_FLOAT options {packed: ?}}}
message_type {name: "I" field {name: "value" number: 1 label: LABEL_REPEATED type: TYPE_INT64 options {packed: ?}}}
message_type {name: "Feature" oneof_decl {name: "kind"}
  field {name: "bytes" number: 1 type: TYPE_MESSAGE type_name: ".B" oneof_index: 0}
  field {name: "float" number: 2 type: TYPE_MESSAGE type_name: ".F" oneof_index: 0}
  field {name: "int" number: 3 type: TYPE_MESSAGE type_name: ".I" oneof_index: 0}}
message_type {name: "Features"
  field {name: "feature" number: 1 label: LABEL_REPEATED type: TYPE_MESSAGE type_name: ".Features.FeatureEntry"}
  nested_type {name: "FeatureEntry" options {map_entry: true}
    field {name: "key" number: 1 type: TYPE_STRING}
    field {name: "value" number: 2 type: TYPE_MESSAGE type_name: ".Feature"}}}
message_type {name: "Example" field {name: "features" number: 1 type: TYPE_MESSAGE type_name: ".Features"}}
"""


@cache
def example_class(packed=True):
    pool = descriptor_pool.DescriptorPool()
    pool.Add(
        text_format.Parse(_SCHEMA.replace("?", str(packed)), descriptor_pb2.FileDescriptorProto())
    )
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Example"))


def as_list(value):
    values = value if isinstance(value, list) else [] if value is None else [value]
    return [item.encode() if isinstance(item, str) else item for item in values]


def encode(record, packed=True):
    """Serialize a record. None becomes a feature without a kind."""
    example = example_class(packed)()
    for name, value in record.items():
        feature = example.features.feature[name]
        if values := as_list(value):
            getattr(feature, type(values[0]).__name__).value.extend(values)
        elif value is not None:
            feature.int.SetInParent()
    return example.SerializeToString(deterministic=True)


def decode(message):
    features = example_class().FromString(message).features.feature
    return {name: [*f.bytes.value, *f.float.value, *f.int.value] for name, f in features.items()}


@cache
def _crc_of_byte(crc):
    for _ in range(8):
        crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc


def _with_checksum(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc = crc >> 8 ^ _crc_of_byte(crc & 255 ^ byte)
    crc ^= 0xFFFFFFFF
    return data + struct.pack("<I", ((crc >> 15 | crc << 17) + 0xA282EAD8) % 2**32)


def frame(message):
    return _with_checksum(struct.pack("<Q", len(message))) + _with_checksum(message)


def tfrecords(records):
    return b"".join(frame(encode(record)) for record in records)
