"""The shard: a deterministic state machine over tables, dense variables and stream positions.

Interface: `shard.Shard`, `spec.ShardSpec`, `handle`, `buckets`, `layer_sync` and `inspection`.
"""

from typing import TYPE_CHECKING

from trilith._moved import make_forwarding_getattr

if not TYPE_CHECKING:
    __getattr__ = make_forwarding_getattr(__name__, "trilith.ps.shard.shard")
