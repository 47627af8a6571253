"""Write the log of benchmarks.interactions for each system: python -m benchmarks.peers.log EXAMPLES FILE...

A file's suffix selects its format. In a .rows file, which is Parquet, each column's IDs are numbered from 0, because
TorchRec's tables have a fixed size. The time to build this dictionary is not counted against TorchRec.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import csv, parquet

from benchmarks.commands import write_for_vw
from benchmarks.interactions import LABEL, TIME, click_log
from benchmarks.peers import COUNTS, IDS

_GROUP_ROWS = 65_536


def write(log: pa.Table, file: Path) -> None:
    """Write one file, atomically because later runs reuse it. Parquet metadata lists each column's distinct IDs."""
    draft = file.with_name("draft")
    draft.unlink(missing_ok=True)
    if file.suffix == ".csv":
        csv.write_csv(log, str(draft))
    elif file.suffix == ".vw":
        chunks = pa.Table.from_batches(log.to_batches(_GROUP_ROWS))
        write_for_vw(draft, chunks, IDS + COUNTS, spaces=False)
    else:
        columns: dict[str, Any] = {name: log[name] for name in log.column_names}
        sizes = []
        for name in IDS:
            distinct, rows = np.unique(log[name].to_numpy(), return_inverse=True)
            sizes.append(len(distinct))
            if file.suffix == ".rows":
                columns[name] = rows.astype(np.int32)
        table = pa.table(columns).replace_schema_metadata({"sizes": json.dumps(sizes)})
        parquet.write_table(table, draft, row_group_size=_GROUP_ROWS)
    draft.replace(file)


def main() -> None:
    """Write the files."""
    log = click_log(int(sys.argv[1]))
    names = {TIME: "time", LABEL: "click"}
    log = log.rename_columns([names.get(name, name) for name in log.column_names])
    for file in sys.argv[2:]:
        write(log, Path(file))


if __name__ == "__main__":
    main()
