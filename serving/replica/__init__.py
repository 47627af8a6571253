"""Keep a read-only copy of the model up to date.

Interface: `replica.Replica`, `served_blocks.replica_of`, `replication`, `weights`, `row_store` and `freshness`.
"""

from typing import TYPE_CHECKING

from trilith._moved import forward

if not TYPE_CHECKING:
    __getattr__ = forward(__name__, "trilith.serving.replica.replica")
