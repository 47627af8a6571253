"""The session of a job's tables as the ranks of a loop share it: every rank reads, and the first one writes.

A failure on one rank must not leave the others waiting in a collective. A write therefore ends with its outcome on all
ranks, and a failed read in training is *deferred* until the ranks next communicate.
"""

from __future__ import annotations

import logging
import os
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch.distributed as dist

from trilith.base.errors import OperationalError, SpecError, TrilithError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.arrays import U64
    from trilith.tables.schema import Position, Rows
    from trilith.tables.session import TableSession
    from trilith.torch.collectives import Ranks

logger = logging.getLogger(__name__)


class SharedSession:
    """One rank's session. A method with `ranks` takes those of the model's DDP wrapper, or None without one.

    restored_mark: The latest mark that this rank has loaded.
    failure: The deferred error, if there is one.
    """

    def __init__(self, session: TableSession, *, continue_training: bool, take_over: bool) -> None:
        self.restored_mark: str | None = None
        self.failure: TrilithError | None = None

        self._session = session
        self._must_continue = continue_training
        self._take_over = take_over
        self._lock = threading.Lock()
        self._pid = os.getpid()
        # On the other ranks: a loaded mark that the first rank may not have restored yet.
        self._awaited_mark: str | None = None
        # On the other ranks: whether the first rank has written without a way to tell them.
        self._has_missed_write = False

    def close(self) -> None:
        with self._lock:
            self._session.close()

    def read(self, table: str, fids: U64, time_s: int | None) -> Rows:
        with self._caught_up() as session:
            return session.read({table: fids}, time_s=time_s)[table]

    def mark(self) -> str:
        with self._caught_up() as session:
            return session.mark()

    @property
    def position(self) -> Position | None:
        return self._session.position

    def catch_up(self) -> None:
        """Wait until the first rank has restored the mark that this rank has loaded, if there is one."""
        with self._caught_up():
            pass

    def call_or_defer[T](self, call: Callable[[], T]) -> T | None:
        """Return a call's result, or else None and keep its error for take_failure(). Until then, every read raises it."""
        try:
            return call()
        except TrilithError as error:
            if self.failure is None:
                logger.error("%s. Every rank raises this error at the end of backward()", error)  # noqa: TRY400
            self.failure = error
            return None

    def take_failure(self) -> TrilithError | None:
        failure = self.failure
        self.failure = None
        return failure

    def restore(self, mark: str, ranks: Ranks | None) -> None:
        """Return the tables to a mark. This sends nothing between the ranks, because only the first may call it."""
        with self._exclusive() as session:
            if _is_first(ranks):
                session.restore(mark, force=self._take_over)
            else:
                self._awaited_mark = mark

        self.restored_mark = mark
        self.failure = None
        self._must_continue = False
        self._has_missed_write = False

    def join(self, ranks: Ranks) -> None:
        """Adopt the state of the first rank. All ranks must call this."""
        self._run_on_first(ranks, lambda _: None)

    def write(self, change: Callable[[TableSession], None], ranks: Ranks | None) -> None:
        """Make a change once. All ranks must call this, and they all return or raise when it is done."""

        def write_as_first(session: TableSession) -> None:
            if self._must_continue:
                session.continue_training()
                self._must_continue = False
            change(session)

        if ranks is not None:
            self._run_on_first(ranks, write_as_first)
        elif _is_first(None):
            with self._caught_up() as session:
                write_as_first(session)
        else:
            self._has_missed_write = True

    def _run_on_first(self, ranks: Ranks, action: Callable[[TableSession], None]) -> None:
        """Run an action on the first rank. The others wait for it, and adopt its position and its error."""
        # The first rank waits here, because another one may still be reading the rows that are about to change.
        deferred = self.take_failure()
        has_deferred = ranks.any_at_first(deferred is not None)

        failure = None
        if ranks.is_first and not has_deferred:
            try:
                with self._caught_up() as session:
                    action(session)
            except Exception as error:  # noqa: BLE001  # it is raised below
                failure = error

        outcome = (self.position, self.restored_mark, _picklable(failure), has_deferred)
        position, self.restored_mark, first_failure, has_deferred = ranks.from_first(outcome)
        if has_deferred:
            _raise_first(ranks.gather(deferred))

        if not ranks.is_first:
            self._awaited_mark = None
            self._has_missed_write = False
            if position is not None:
                with self._exclusive() as session:
                    session.follow(position)
        _raise_first([failure, first_failure])

    @contextmanager
    def _exclusive(self) -> Iterator[TableSession]:
        if os.getpid() != self._pid:
            raise SpecError(
                "a forked process cannot use its parent's connection to a job's tables; connect "
                "and create the model in each process"
            )
        with self._lock:
            yield self._session

    @contextmanager
    def _caught_up(self) -> Iterator[TableSession]:
        """Lend the session once the tables have all that this rank has loaded or assigned."""
        with self._exclusive() as session:
            _raise_first([self.failure])
            if self._has_missed_write:
                raise SpecError(
                    "only rank 0 writes to the shards, so this rank cannot know when its change is "
                    "done; wrap the model in DistributedDataParallel before you use it"
                )
            if self._awaited_mark is not None:
                session.follow_mark(self._awaited_mark)
                self._awaited_mark = None
            yield session


def _is_first(ranks: Ranks | None) -> bool:
    if ranks is not None:
        return ranks.is_first
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank() == 0
    # Launchers such as torchrun set this variable before a script creates its process group.
    return os.environ.get("RANK", "0") == "0"


def _picklable(error: Exception | None) -> TrilithError | None:
    if error is None or isinstance(error, TrilithError):
        return error
    return OperationalError(f"rank 0 could not write to the shards: {error!r}")


def _raise_first(errors: list[TrilithError | None] | list[Exception | None]) -> None:
    for error in errors:
        if error is not None:
            raise error
