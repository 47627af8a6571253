"""Tables as the writers of Delta Lake and Iceberg leave them."""

from __future__ import annotations

import base64
import json
import struct
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.parquet as pq

if TYPE_CHECKING:
    from pathlib import Path

_Z85 = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"
_B85 = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz!#$%&()*+-;<=>?@^_`{|}~"


def write_delta_by_hand(folder: Path, deleted: list[int]) -> None:
    """A table of four records whose column `at` is stored as col-1, as it is after columns were renamed.

    deleted: rows that a deletion vector rules out, which this project's library reads and does not write.
    """
    from pyroaring import BitMap

    log = folder / "_delta_log"
    log.mkdir(parents=True)
    pq.write_table(
        pa.table({"col-1": [1, 2, 3, 4], "user": list("abcd")}), folder / "part 1.parquet"
    )
    vector = struct.pack("<iqi", 1681511377, 1, 0) + BitMap(deleted).serialize()
    packed = base64.b85encode(vector + b"\0" * (-len(vector) % 4)).decode()

    def column(name: str, kind: str, stored: str, number: int) -> dict[str, Any]:
        mapping = {"delta.columnMapping.id": number, "delta.columnMapping.physicalName": stored}
        return {"name": name, "type": kind, "nullable": True, "metadata": mapping}

    columns = [column("at", "long", "col-1", 1), column("user", "string", "user", 2)]
    features = ["deletionVectors", "columnMapping"]
    actions: list[dict[str, Any]] = [
        {
            "protocol": {
                "minReaderVersion": 3,
                "minWriterVersion": 7,
                "readerFeatures": features,
                "writerFeatures": features,
            }
        },
        {
            "metaData": {
                "id": "clicks",
                "format": {"provider": "parquet", "options": {}},
                "schemaString": json.dumps({"type": "struct", "fields": columns}),
                "partitionColumns": [],
                "configuration": {"delta.columnMapping.mode": "name"},
                "createdTime": 1,
            }
        },
        {
            "add": {
                "path": "part%201.parquet",
                "partitionValues": {},
                "size": (folder / "part 1.parquet").stat().st_size,
                "modificationTime": 1,
                "dataChange": True,
                "stats": json.dumps({"numRecords": 4}),
                "deletionVector": {
                    "storageType": "i",
                    "pathOrInlineDv": packed.translate(str.maketrans(_B85, _Z85)),
                    "sizeInBytes": len(vector),
                    "cardinality": len(deleted),
                },
            }
        },
    ]
    (log / f"{0:020}.json").write_text("\n".join(map(json.dumps, actions)))
