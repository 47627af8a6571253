"""The admin calls of a user's own training loop (docs/design/open-tables.md)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.cluster.admin import admin_pb2 as pb
from trilith.cluster.admin.client import LONG_S, QUICK_S, AdminClient
from trilith.cluster.admin.loop_messages import decode_position, encode_position
from trilith.cluster.admin.messages import report_from_proto
from trilith.cluster.coordinator.loop.reports import LoopState, TablesSchema, WriterStart

if TYPE_CHECKING:
    from trilith.ps.loop import Position

# A coordinator that is gone without closing its connections must not delay the search for its successor.
_HEARTBEAT_S = 5.0


class LoopClient(AdminClient):
    """An AdminClient for a job of tables alone. admin.proto describes the calls. `writer` is a session's ID, or ""."""

    def describe_tables(self) -> TablesSchema:
        response = self._call(self._stub.DescribeTables, pb.DescribeTablesRequest(), QUICK_S)
        return report_from_proto(TablesSchema, response)

    def heartbeat(self, writer: str, *, is_leaving: bool = False) -> LoopState:
        request = pb.LoopHeartbeatRequest(writer=writer, is_leaving=is_leaving)
        response = self._call(self._stub.LoopHeartbeat, request, _HEARTBEAT_S)
        return report_from_proto(LoopState, response)

    def make_safe(self, step: int) -> int:
        request = pb.MakeStepsSafeRequest(step=step)
        return self._call(self._stub.MakeStepsSafe, request, LONG_S).safe_step

    def take_over(self, writer: str, expected: Position | None, *, continues: bool) -> WriterStart:
        request = pb.TakeOverTablesRequest(
            writer=writer, expected=encode_position(expected), continues=continues
        )
        response = self._call(self._stub.TakeOverTables, request, LONG_S, changes_job=True)
        return report_from_proto(WriterStart, response)

    def mark(self, position: Position | None) -> str:
        request = pb.MarkTablesRequest(position=encode_position(position))
        return self._call(self._stub.MarkTables, request, LONG_S, changes_job=True).mark

    def locate(self, mark: str) -> Position | None:
        response = self._call(self._stub.LocateMark, pb.LocateMarkRequest(mark=mark), LONG_S)
        return decode_position(response.position) if response.HasField("position") else None

    def restore(self, mark: str, writer: str, *, force: bool) -> Position:
        request = pb.RestoreMarkRequest(mark=mark, writer=writer, force=force)
        response = self._call(
            self._stub.RestoreMark, request, LONG_S, changes_job=True, grows_with_model=True
        )
        return decode_position(response)
