"""A log whose records carry statistics, in one packed column or in separate columns."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tests.ingest.log.logs import writer
from trilith.ingest.log.writer import LogSettings
from trilith.ingest.sources.datasets.synthetic import ClickStreamSpec, SyntheticClicks
from trilith.model.columns.packed import pack_column, packed_column_name


def write_logged(folder, names, records, partitions, *, packed):
    """Write a log in which every other record has random values of these statistics.

    Return the job file sections that read the log, and the values by the number in the column `record`
    (float32[records, names], NaN if a record has none).
    """
    values = np.random.default_rng(1).random((records, len(names)), np.float32)
    values[::2] = np.nan
    source, first = SyntheticClicks(ClickStreamSpec(records, partitions=partitions)), 0
    for number, partition in enumerate(source.partitions()):
        with writer(folder / str(number), LogSettings()) as log:
            for chunk in source.read(partition, 0):
                numbers = np.arange(first, first := first + chunk.columns.num_rows)
                own, batch = (
                    values[numbers],
                    chunk.columns.append_column("record", pa.array(numbers)),
                )
                columns = (
                    {packed_column_name(names): pack_column(own)}
                    if packed
                    else dict(zip(names, own.T, strict=True))
                )
                for name, column in columns.items():
                    batch = batch.append_column(
                        name, pc.if_else(pa.array(numbers % 2 == 1), column, None)
                    )
                log.append(batch)
    sections = {
        "source": {"format": "log", "path": folder.name},
        "event_time": {"column": "event_ts_us", "unit": "us"},
    }
    return sections, values
