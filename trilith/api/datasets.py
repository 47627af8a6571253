"""Synthetic data for examples and first experiments."""

from __future__ import annotations

from typing import Any

import pyarrow as pa

from trilith.api.progress_line import progress_line
from trilith.base.errors import SpecError
from trilith.ingest.sources.datasets.synthetic import ClickEffects, ClickStreamSpec, SyntheticClicks

_DAY_S = 86_400.0
_START_US = 1_735_689_600_000_000  # 2025-01-01T00:00:00Z
# The source's columns that the table keeps, and their names in the table.
_COLUMNS = {
    "event_ts_us": "time",
    "user_id": "user",
    "item_id": "item",
    "user_segment": "segment",
    "item_category": "category",
    "item_price": "price",
    "click": "click",
}


def synthetic_clicks(days: int = 30, *, seed: int = 0) -> pa.Table:
    """Generate a synthetic click log with 10,000 impressions a day, as an Arrow table in time order.

    The data drifts: each item's appeal rises and falls, and new items and users replace old ones. The columns
    are `time`, `user`, `item`, the user's `segment`, the item's `category` and `price`, and the label `click`.

    Examples:
        >>> import trilith
        >>> trilith.synthetic_clicks(days=2).shape
        (20000, 7)
    """
    if not hasattr(days, "__index__") or days < 1:
        raise SpecError(f"days must be an integer of at least 1; found {days!r}")
    if not hasattr(seed, "__index__") or not 0 <= seed < 1 << 63:
        raise SpecError(f"seed must be an integer from 0 to 2**63 - 1; found {seed!r}")

    spec = ClickStreamSpec(
        records=10_000 * int(days),
        seed=int(seed),
        records_per_s=10_000 / _DAY_S,
        start_us=_START_US,
        users=2_000,
        user_life_s=90 * _DAY_S,
        items=500,
        item_life_s=30 * _DAY_S,
        # The table has no tags or positions, so they get no effect.
        effects=ClickEffects(
            bias=-2.0,
            user=0.5,
            item=1.0,
            drift=0.5,
            drift_period_s=30 * _DAY_S,
            interaction=0.5,
            tag=0.0,
            position=0.0,
        ),
    )

    source = SyntheticClicks(spec)
    with progress_line():
        batches = [chunk.columns for chunk in source.read(source.partitions()[0], 0)]
    table = pa.Table.from_batches(batches).select(list(_COLUMNS)).rename_columns(_COLUMNS)

    # Number the users and items in the order of their first appearance.
    ids = {
        name: table[name].combine_chunks().dictionary_encode().indices.cast(pa.int64())
        for name in ("user", "item")
    }
    columns: dict[str, Any] = {name: table[name] for name in table.column_names}
    return pa.table(columns | ids | {"time": table["time"].cast(pa.timestamp("us", "UTC"))})
