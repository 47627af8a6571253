"""Keep a read-only copy of the model up to date.

Interface: `replica.Replica`, `served_blocks.build_replica`, `replication`, `weights`, `row_store` and `freshness`.
"""

from typing import TYPE_CHECKING

from trilith._moved import make_forwarding_getattr

if not TYPE_CHECKING:
    __getattr__ = make_forwarding_getattr(__name__, "trilith.serving.replica.replica")
