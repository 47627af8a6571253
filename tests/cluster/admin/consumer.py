"""A consumer of changes that keeps a dictionary, and the rows that it should have."""

from typing import NamedTuple

from trilith.ps.state.names import decode_names
from trilith.ps.store.reading.restore import restore_shards


class Row(NamedTuple):
    name: str | None
    last_seen_s: int
    weights: list[float]


class Consumer:
    """Applies changes to `rows`, by fid, from one table or from all. It forgets the name of a removed ID."""

    def __init__(self, table=None):
        self._table = table
        self.rows = {}
        self.version = None

    def apply(self, changes):
        """Apply the result of a read, and return its updates and its removals as records."""
        if changes.is_full:
            self.rows.clear()
        batches = (batch for table, batch in changes.by_table() if self._table in (None, table))
        records = [record for batch in batches for record in batch.to_pylist()]
        updates = [record for record in records if not record["removed"]]
        removals = [record for record in records if record["removed"]]
        assert len({record["fid"] for record in records}) == len(records)

        for record in removals:
            self.rows.pop(record["fid"], None)
        for record in updates:
            known = self.rows.get(record["fid"])
            name = record["name"] or (known and known.name)
            seen_s = int(record["last_seen"].timestamp())
            self.rows[record["fid"]] = Row(name, seen_s, record["weights"])
        self.version = changes.version
        return updates, removals


def restored_rows(location, manifest, specs, table=None):
    """Return the embeddings of a checkpoint or one of its tables by fid, as its restored shards have them."""
    rows = {}
    for shard in restore_shards(location, manifest, specs):
        has_names = "@names" in manifest.description.tables
        for spec in shard.spec.tables:
            if spec.is_state_table or table not in (None, spec.name):
                continue
            stored = shard.table(spec.name).export()
            names = [None] * stored.fids.size
            if has_names:
                names, _ = decode_names(stored.fids, _row_reader(shard))
            columns = (stored.fids, stored.last_seen_s, stored.weights)
            for name, fid, seen_s, weights in zip(
                names, *(column.tolist() for column in columns), strict=True
            ):
                rows[fid] = Row(name or None, seen_s, weights)
    return rows


def _row_reader(shard):
    return lambda table, fids: shard.table(table).pull(fids)
