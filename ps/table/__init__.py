"""The collisionless embedding table, which grows without moving rows and reuses freed rows.

Interface: `Table`, `TableSpec` and `SlotPolicy`.
"""

from __future__ import annotations

from trilith.ps.table.spec import SlotPolicy, TableSpec
from trilith.ps.table.table import Table

__all__ = ["SlotPolicy", "Table", "TableSpec"]
