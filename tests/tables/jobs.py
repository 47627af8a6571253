"""Jobs of tables alone for tests: their job files, and a context manager that runs one in this process."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

import yaml

import trilith

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.api.loop import Loop


def tables_keys(*, shards=1, standbys=0, optimizer=None, ttl=None, admission=None, **extra):
    """The keys of a job with `user` in the table default (dim 8), and `item` in the table items (dim 4).

    optimizer: That of both tables, such as {"kind": "sgd", "learning_rate": 0.1}.
    ttl, admission: Those of both features, such as "1h" and {"after": 2}.
    extra: Top-level keys. `train`, `serve` and `store` are merged with the defaults, and the others replace them.
    """
    rules = {key: value for key, value in {"ttl": ttl, "admission": admission}.items() if value}
    table = {"optimizer": optimizer} if optimizer else {}
    keys = {
        "job": "feed",
        "features": [
            {"name": "user", "kind": "categorical", **rules},
            {"name": "item", "kind": "categorical", "table": "items", **rules},
        ],
        "tables": {"default": {"dim": 8, **table}, "items": {"dim": 4, **table}},
        "train": {"shards": shards, "standbys": standbys, **extra.pop("train", {})},
        "serve": {"listen": "127.0.0.1:0", "sync_interval": "100ms", **extra.pop("serve", {})},
        "store": {"url": "store", **extra.pop("store", {})},
        "status_page": "off",
    }
    return keys | extra


def write_tables_job(folder, **options):
    """Write the job of tables_keys(**options) into a folder, and return its file."""
    file = folder / "feed.yaml"
    file.write_text(yaml.safe_dump(tables_keys(**options), sort_keys=False))
    return file


@dataclass(frozen=True)
class TablesJob:
    """A running job. `loop` is a client of its replica, and has `admin_address` and `page_url`."""

    file: Path
    loop: Loop

    @property
    def store(self):
        return str(self.file.parent / "store")

    @property
    def run(self):
        """The LocalRun, with its `coordinator`, its `fleet`, and the `target` of admin commands."""
        return self.loop._run

    def kill_leader(self, shard=0):
        """Kill a shard's leader, and start an empty server in its place. A standby or the store takes over."""
        instance = self.run.coordinator.job.leaders.leader_of(shard).instance
        instance.kill()
        self.run.fleet.restart(instance)


@contextmanager
def tables_job(folder, **options):
    """Write and run the job of tables_keys(**options). A second run in the same folder resumes from its store."""
    file = write_tables_job(folder, **options)
    with trilith.Job(file).serve() as loop:
        yield TablesJob(file, loop)
