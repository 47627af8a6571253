"""The shard: a deterministic state machine over tables, dense variables and stream positions.

Interface: `shard.Shard`, `spec.ShardSpec`, `handle`, `buckets` and `inspection`.
"""

from typing import TYPE_CHECKING

from trilith._moved import forward

if not TYPE_CHECKING:
    __getattr__ = forward(__name__, "trilith.ps.shard.shard")
