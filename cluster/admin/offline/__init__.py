"""Inspect a checkpoint store at any time, and modify it under its lease while no job runs.

Interface: `OfflineStore` performs the operations, and `reports` defines their results.
"""

from trilith.cluster.admin.offline.store import OfflineStore

__all__ = ["OfflineStore"]
