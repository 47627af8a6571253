"""Many libffm and libsvm lists are read without a scan of all entries for each."""

import numpy as np
import pyarrow as pa
import pytest

from trilith.ingest.sources.formats.sparse.column_names import parse_columns
from trilith.ingest.sources.formats.sparse.entries import Entries


@pytest.mark.parametrize("has_fields", [True, False])
@pytest.mark.parametrize("first", [0, 70_000])
def test_many_lists_equal_single_ones_and_need_no_scans(has_fields, first, monkeypatch):
    random = np.random.default_rng(0)
    entry = "{0}:{1}:{2}" if has_fields else "{0}:{2}"
    lines = [
        " ".join(
            entry.format(first + key, *random.integers(0, 3, 2))
            for key in random.integers(0, 70, 30)
        )
        for _ in range(40)
    ]
    names = [f"field{field}_entries" for field in range(20)]
    names += [f"ids_{key}-{key + 1}_{key + 9}" for key in range(first + 20, first + 40)]
    columns = parse_columns(names)
    entries = Entries(pa.array(lines), has_fields=has_fields)
    expected = {name: entries.read_columns({name: columns[name]})[name] for name in names}
    masks = [entries._find_in_list(column) for column in columns.values()]

    monkeypatch.setattr(Entries, "_find_in_list", pytest.fail)
    assert entries.read_columns(columns) == expected
    assert entries.find_in_columns(columns.values()).tolist() == np.any(masks, axis=0).tolist()
