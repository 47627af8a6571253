"""The session through which one process of a training loop reads and trains a job's tables."""

from __future__ import annotations

import os
import secrets
import weakref
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.contexts import CloseOnExit
from trilith.base.errors import JobBusyError, SpecError, TablesInUseError
from trilith.base.rpc.forks import disable_fork_handlers
from trilith.cluster.coordinator.loop.marks import parse_mark
from trilith.ps.loop import LoopRead
from trilith.tables.admin_link import AdminLink
from trilith.tables.connection import Connection
from trilith.tables.retries import Retries
from trilith.tables.schema import Rows
from trilith.tables.steps import StepBuilder, whole_seconds
from trilith.tables.writer import Writer

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, U64
    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import Token
    from trilith.cluster.admin.loop_client import LoopClient
    from trilith.cluster.coordinator.loop.reports import TablesSchema
    from trilith.model.batch import IdTexts
    from trilith.ps.loop import LoopStep, Position
    from trilith.ps.messages import PulledWeights, RowGradients
    from trilith.ps.optimizers import Optimizer


class TableSession(CloseOnExit):
    """A connection to a running job of tables alone (docs/design/open-tables.md). It is not thread-safe.

    Opening a session changes nothing. Its first step makes it the only *writer*. The loop's other processes only read,
    and pass the writer's `position` to follow() after each step.

    Calls wait through failovers, barriers and restarts. They raise ResumeError if the tables cannot be at `position`,
    and keep doing so until restore() or continue_training() succeeds.

    features, tables: The job's features and tables, by name.
    opening_time_s: The latest event time of the tables when the session was opened, or None.
    position: The state that the tables must be in, or None before the first step, restore() or follow().
    """

    def __init__(
        self,
        target: str | os.PathLike[str],
        *,
        token: Token | None = None,
        tls: Tls | None = None,
        read_only: bool = False,
        timeout_s: float = 600.0,
        clock: Clock | None = None,
    ) -> None:
        """Connect to a job. Raises AdminError if none is running or it rejects the token, or SpecError if it has a model.

        target: The job's store, or the host:port of its admin service. Only the store leads to a service that moves.
        token, tls: The admin service's credentials, as for AdminClient.
        read_only: Whether to reject every call that would change the tables.
        timeout_s: How long a call waits for a job that does not work. Operations and pauses do not count.
        """
        disable_fork_handlers()
        self._read_only = read_only
        self._timeout_s = timeout_s
        self._clock = clock or SystemClock()
        self._admin = AdminLink(os.fspath(target), token, tls)
        try:
            schema = self._describe_tables()
            self._reader = Connection(self._admin, self._clock, timeout_s)
        except BaseException:
            self._admin.close()
            raise

        self.features = {feature.name: feature for feature in schema.features}
        self.tables = {table.name: table for table in schema.tables}
        self.opening_time_s = schema.event_ts_us // 1_000_000 or None
        self.position: Position | None = None
        self._steps = StepBuilder(schema)
        self._writer: Writer | None = None
        self._close_writer: Callable[[], object] = lambda: None
        self._is_closed = False

    def read(self, fids: Mapping[str, U64], *, time_s: float | None = None) -> dict[str, Rows]:
        """Return the rows of each table's feature IDs, uint64[n], in one round trip.

        time_s: The batch's event time. Rows that have expired by then read as missing.
        """
        for name in fids:
            self._steps.table(name)
        read = LoopRead(fids, self.position, whole_seconds(time_s))

        def attempt() -> PulledWeights:
            self._check_usable()
            return self._reader.read(read)

        pulled = self._reader.retry(attempt, self.position)
        return {name: Rows(pulled.rows[name], pulled.row_kinds[name]) for name in fids}

    def step(
        self,
        gradients: Mapping[str, RowGradients],
        *,
        optimizers: Mapping[str, Optimizer] | None = None,
        time_s: float | None = None,
        names: IdTexts | None = None,
        examples: int = 0,
    ) -> None:
        """Apply one optimizer step to all tables, exactly once. The session keeps the arrays, so never change them.

        gradients: The summed gradients of each table's unique feature IDs.
        optimizers: The settings of this step by table, by default the job's. The kinds must be the job's.
        time_s: The batch's event time, which a table with a TTL needs.
        names: The original strings of IDs. They are stored for the features with `keep_names`.
        examples: The batch's size, for the job's status.

        SpecError, ShapeError and NonFiniteGradientError change nothing. After TableFullError, the loop must resume.
        """
        self._write(self._steps.training_step(gradients, optimizers or {}, time_s, names, examples))

    def assign(
        self,
        rows: Mapping[str, tuple[U64, F32]],
        *,
        optimizers: Mapping[str, Optimizer] | None = None,
        time_s: float | None = None,
        names: IdTexts | None = None,
    ) -> None:
        """Write the weights of unique feature IDs, admitted or not, and reset their optimizer state. This is one step.

        optimizers: The settings that give the initial state, by default those of the latest step. See also step().
        """
        self._write(self._steps.assigning_step(rows, optimizers or {}, time_s, names))

    def follow(self, position: Position | None) -> None:
        """Adopt the position of the loop's writer in another process, so that later reads verify it."""
        if position != self.position:
            self._end_writing()
            self.position = position

    def mark(self) -> str:
        """Return the name of a snapshot of the tables at `position`, or of their current state if that is None.

        Each state has one snapshot, whichever session requests it. It stays until somebody deletes it.
        """

        def request(client: LoopClient) -> str:
            self._check_usable()
            return client.mark(self.position)

        return self._call(request)

    def restore(self, mark: str, *, force: bool = False) -> None:
        """Return the tables to a mark, unless they are there. Raises NoCheckpointError if its snapshot is gone.

        force: Roll back even if another loop is running. Otherwise that raises TablesInUseError.
        """
        parse_mark(mark)
        writer = "" if self._writer is None else self._writer.id
        if not self._read_only:
            self._resume_at(self._call(lambda client: client.restore(mark, writer, force=force)))
        elif position := self._call(lambda client: client.locate(mark)):
            self._resume_at(position)
        else:
            raise TablesInUseError(
                f"the tables are not at the mark {mark}, and a read-only session cannot roll them "
                "back; load the loop's newest checkpoint, or connect without read_only"
            )

    def follow_mark(self, mark: str) -> None:
        """Wait until another process has restored a mark, and adopt that position. Raises NoCheckpointError at once."""
        parse_mark(mark)

        def request(client: LoopClient) -> Position:
            position = client.locate(mark)
            if position is None:
                raise JobBusyError(
                    f"the tables have not returned to the mark {mark}; make all ranks load the same "
                    "checkpoint, and check the first rank for an error"
                )
            return position

        self._resume_at(self._call(request))

    def continue_training(self) -> None:
        """Become the writer at whatever state the tables are in, and fence any other writer."""
        self._check_open()
        self._end_writing()
        self._start_writing(continues=True)

    def close(self) -> None:
        """Close the connections, and let another loop restore a mark at once. Idempotent."""
        self._is_closed = True
        self._end_writing()
        self._reader.close()
        self._admin.close()

    def _describe_tables(self) -> TablesSchema:
        """Fetch the schema. This waits for a job that is starting, but not for one that is absent."""
        retries = Retries(self._clock, self._timeout_s)
        while True:
            try:
                return self._admin.call(lambda client: client.describe_tables())
            except JobBusyError as error:
                retries.wait_or_raise(error)

    def _call[T](self, request: Callable[[LoopClient], T]) -> T:
        self._check_open()
        return self._reader.retry(lambda: self._admin.call(request))

    def _resume_at(self, position: Position) -> None:
        if self._writer is not None and self._writer.has_failed:
            self._end_writing()
        self.follow(position)

    def _write(self, step: LoopStep) -> None:
        self._check_usable()
        writer = self._writer or self._start_writing(continues=False)
        self._steps.check_time_gap(step, writer.event_ts_us)
        writer.write(step)
        self.position = writer.position

    def _start_writing(self, *, continues: bool) -> Writer:
        if self._read_only:
            raise SpecError(
                "this session is read-only, so it cannot train; open it without read_only"
            )

        writer_id = secrets.token_hex(16)
        start = self._call(
            lambda client: client.take_over(writer_id, self.position, continues=continues)
        )
        connection = self._reader.retry(
            lambda: Connection(self._admin, self._clock, self._timeout_s, writer_id)
        )

        writer = self._writer = Writer(connection, start)
        # A session that is dropped or still open at exit must not look like a running loop.
        self._close_writer = weakref.finalize(self, writer.close)
        self.position = start.position
        return writer

    def _end_writing(self) -> None:
        self._close_writer()
        self._writer = None

    def _check_usable(self) -> None:
        self._check_open()
        if self._writer is not None:
            self._writer.check()

    def _check_open(self) -> None:
        if self._is_closed:
            raise SpecError("this session is closed; open a new one")
