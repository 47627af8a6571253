"""The Events service, which turns requests into appends and reads, and errors into gRPC statuses.

An append's `on_unusable` decides what happens to records that the job cannot train on. APPEND stores them unchecked,
and SKIP drops them. By default, they fail the whole request, unless some records are usable and training would
quarantine all the others.
"""

from __future__ import annotations

import errno
import logging
import threading
import uuid
from contextlib import contextmanager
from typing import TYPE_CHECKING

import grpc
import numpy as np

from trilith.base.errors import PsError, SpecError
from trilith.base.rpc.metadata import abort_call, bearer_token, truncate_error
from trilith.ingest import events_pb2 as pb
from trilith.ingest import events_pb2_grpc as pb_grpc
from trilith.ingest.arrow import arrow_array
from trilith.ingest.errors import (
    ConsumerNameError,
    CorruptSegmentError,
    LogWriteError,
    RecordsError,
    SinkError,
    SourceError,
    StreamNameError,
)
from trilith.ingest.events_service.ignored_fields import ignored_field_warning
from trilith.ingest.events_service.live_time import LiveTime
from trilith.ingest.events_service.payload import read_records, request_fingerprint
from trilith.ingest.events_service.record_limits import find_oversized_records
from trilith.ingest.events_service.redaction import without_paths
from trilith.ingest.events_service.screening import (
    are_only_actions,
    find_unusable_records,
    unread_stream_warning,
)
from trilith.ingest.events_service.served_streams import ServedStreams
from trilith.ingest.log.records import to_storage_format
from trilith.ingest.log.streams import is_stream_name

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pyarrow as pa

    from trilith.base.clock import Clock
    from trilith.base.rpc.tokens import TokenChecker
    from trilith.ingest.events_service.catalog import JobCatalog
    from trilith.ingest.events_service.stream_rules import StreamRules
    from trilith.ingest.log.streams import LogStreams

logger = logging.getLogger(__name__)

# The retry delays for a busy server and for a full disk.
_BUSY_S = 0.05
_FULL_S = 1.0
# The maximum duration of a Read call, and how long before its deadline the call ends.
_LONGEST_READ_S = 300.0
_LAST_S = 0.5
# The log has at most this many distinct warnings about accepted records.
_MOST_WARNINGS = 100
# Deletions may wait for the store, so they get only half the threads of this service and of a coordinator.
_MOST_DELETIONS = 32
_FEEDBACK_ONLY = "this token may only send feedback; use a token without feedback_only"


class _RejectedError(Exception):
    """A call is rejected. The arguments are those of abort_call(): a status, a message and an optional retry delay."""


class EventsService(pb_grpc.EventsServicer):
    """The gRPC handlers that append records to streams and read them. Thread-safe."""

    def __init__(
        self,
        streams: LogStreams,
        clock: Clock,
        *,
        most_bytes: int,
        most_readers: int,
        rules: StreamRules | None = None,
        catalog: JobCatalog | None = None,
    ) -> None:
        """Create the handlers.

        most_bytes: The limit on the total size of requests in flight. A single request is always admitted.
        most_readers: The limit on concurrent Read calls.
        """
        self.tokens: TokenChecker | None = None  # the server sets its own
        self._rules = rules
        self._catalog = catalog
        self._live_time = None if rules is None or rules.join is None else LiveTime(rules.join)
        self._warnings: set[str] = set()
        self._streams = streams
        self._served = ServedStreams(streams.folder)
        self._clock = clock

        self._most_bytes = most_bytes
        self._lock = threading.Lock()
        self._bytes = 0  # the size of the requests in flight, guarded by `_lock`
        self._reader_permits = threading.BoundedSemaphore(most_readers)
        self._deletion_permits = threading.BoundedSemaphore(_MOST_DELETIONS)
        self._is_ending = threading.Event()

    def stop_reads(self) -> None:
        """End all Read calls, which would otherwise last until their deadlines."""
        self._is_ending.set()

    def Append(  # noqa: N802  # gRPC calls this name
        self, request: pb.AppendRequest, context: grpc.ServicerContext
    ) -> pb.AppendResponse:
        """Append the records of a request, durably."""
        with (
            self._request_scope(context, appends=True) as is_limited,
            self._reserve(request.ByteSize()),
        ):
            return self._append(request, is_limited=is_limited)

    def UpdateItems(  # noqa: N802
        self, request: pb.UpdateItemsRequest, context: grpc.ServicerContext
    ) -> pb.ItemsResponse:
        with self._request_scope(context), self._reserve(request.ByteSize()):
            return self._require_catalog().update(request, self._streams, self._clock.now_us())

    def WithdrawItems(  # noqa: N802
        self, request: pb.WithdrawItemsRequest, context: grpc.ServicerContext
    ) -> pb.ItemsResponse:
        with self._request_scope(context), self._reserve(request.ByteSize()):
            return self._require_catalog().withdraw(request, self._clock.now_us())

    def RestoreItems(  # noqa: N802
        self, request: pb.RestoreItemsRequest, context: grpc.ServicerContext
    ) -> pb.ItemsResponse:
        with self._request_scope(context), self._reserve(request.ByteSize()):
            return self._require_catalog().restore(request, self._clock.now_us())

    def Forget(self, request: pb.ForgetRequest, context: grpc.ServicerContext) -> pb.ForgetResponse:  # noqa: N802
        with self._request_scope(context), self._reserve(request.ByteSize()):
            coordinator = self._require_catalog().coordinator
            try:
                with self._acquire_permit(self._deletion_permits, "deleting IDs"):
                    is_complete = coordinator.forget(request.feature, [*request.ids])
            except SpecError as error:
                raise RecordsError(str(error)) from error
            except PsError as error:
                raise SinkError(f"cannot save the list of deleted IDs: {error}") from error
            return pb.ForgetResponse(is_complete=is_complete)

    def Describe(  # noqa: N802
        self, request: pb.DescribeRequest, context: grpc.ServicerContext
    ) -> pb.DescribeResponse:
        with self._request_scope(context):
            return self._served.describe(request)

    def Read(  # noqa: N802
        self, request: pb.ReadRequest, context: grpc.ServicerContext
    ) -> Iterator[pb.ReadResponse]:
        """Stream a log's records until shortly before the call's deadline.

        The deadline lets gRPC end the call even if the client has stopped reading.
        """
        with self._request_scope(context):
            if context.time_remaining() > _LONGEST_READ_S:
                reason = f"Read needs a deadline of at most {_LONGEST_READ_S:g} s; resume with a new call"
                raise _RejectedError(grpc.StatusCode.INVALID_ARGUMENT, reason)

            def should_stop() -> bool:
                is_near_deadline = context.time_remaining() < _LAST_S
                return is_near_deadline or self._is_ending.is_set() or not context.is_active()

            with self._acquire_permit(self._reader_permits, "reading from this service"):
                yield from self._served.read(request, should_stop)

    def Keep(  # noqa: N802
        self, request: pb.KeepRequest, context: grpc.ServicerContext
    ) -> pb.KeepResponse:
        with self._request_scope(context):
            self._served.retain_from(request)
            return pb.KeepResponse()

    def ExchangeRemovals(  # noqa: N802
        self, request: pb.ExchangeRemovalsRequest, context: grpc.ServicerContext
    ) -> pb.ExchangeRemovalsResponse:
        with self._request_scope(context):
            self._require_catalog()  # only a job's own service takes removals
            return self._served.exchange_removals(request)

    @contextmanager
    def _request_scope(
        self, context: grpc.ServicerContext, *, appends: bool = False
    ) -> Iterator[bool]:
        """Turn errors into statuses, and yield whether the caller's token is limited to feedback.

        A limited token is rejected unless the call `appends`. abort_call() raises an exception, and so never returns.
        """
        token = bearer_token(context.invocation_metadata())
        is_limited = self.tokens is not None and self.tokens.is_feedback_only(token)
        if is_limited and not appends:
            abort_call(context, grpc.StatusCode.PERMISSION_DENIED, _FEEDBACK_ONLY)
        try:
            yield is_limited
        except _RejectedError as error:
            abort_call(context, *error.args)
        except (RecordsError, StreamNameError, ConsumerNameError) as error:
            abort_call(context, grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except LogWriteError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                abort_call(
                    context, grpc.StatusCode.RESOURCE_EXHAUSTED, self._redact(error), _FULL_S
                )
            abort_call(context, grpc.StatusCode.UNAVAILABLE, self._redact(error))
        except SinkError as error:
            abort_call(context, grpc.StatusCode.UNAVAILABLE, self._redact(error))
        except SourceError as error:
            abort_call(context, grpc.StatusCode.FAILED_PRECONDITION, self._redact(error.reason))
        except CorruptSegmentError as error:
            abort_call(context, grpc.StatusCode.DATA_LOSS, self._redact(error))
        except Exception:
            incident = uuid.uuid4().hex
            logger.exception("a call failed, incident %s", incident)
            reason = f"internal server error; search the server's log for incident {incident}"
            abort_call(context, grpc.StatusCode.INTERNAL, reason)

    def _redact(self, error: Exception | str) -> str:
        """Return a message for the caller that reveals no path of this machine. The log gets the whole message."""
        message = str(error)
        redacted = without_paths(message, self._streams.folder)
        if redacted != message:
            self._warn_once(message)
        return redacted

    def _require_catalog(self) -> JobCatalog:
        if self._catalog is None:
            raise RecordsError("this events service belongs to no job; call that of trilith serve")
        return self._catalog

    def _append(self, request: pb.AppendRequest, *, is_limited: bool) -> pb.AppendResponse:
        """Decode, validate and store a request's records. If `is_limited`, they must all be feedback."""
        now_us = self._clock.now_us()
        records = read_records(request, now_us)
        rules = self._rules
        is_screened = request.on_unusable != pb.AppendRequest.APPEND
        if is_limited:
            is_feedback = is_screened and are_only_actions(
                request.stream, to_storage_format(records), rules
            )
            if not is_feedback:
                raise _RejectedError(grpc.StatusCode.PERMISSION_DENIED, _FEEDBACK_ONLY)
            # A high sequence number must not suppress the appends of a trusted producer.
            if request.producer:
                request.producer = f"feedback/{request.producer}"

        join = None if rules is None else rules.join
        if join is not None and request.stream == join.examples:
            raise RecordsError(f"only the joiner writes {join.examples!r}; send feedback instead")

        response = pb.AppendResponse(records=records.num_rows)
        if is_screened and records.num_rows:
            records = self._screen_records(request, records, response)
            if not records.num_rows:
                return response
        if self._catalog is not None and records.num_rows:
            records = to_storage_format(records)
            records = self._catalog.prepare_append(request.stream, records, now_us)

        log = self._streams.stream(request.stream)
        is_new = log.append(
            records, request.producer, request.sequence, request_fingerprint(request)
        )
        response.is_repeated = not is_new
        if self._live_time is not None:
            self._live_time.observe_append(request.stream, records, now_us)
        if self._catalog is not None and records.num_rows and is_new:
            warning = self._catalog.observe_append(request.stream, records, now_us)
            response.warning = "; ".join(filter(None, [response.warning, warning]))
        return response

    def _screen_records(
        self, request: pb.AppendRequest, records: pa.RecordBatch, response: pb.AppendResponse
    ) -> pa.RecordBatch:
        """Return the records to append, and describe the unusable ones in the response. Raises RecordsError."""
        stream = request.stream
        if not is_stream_name(stream):
            raise StreamNameError(stream)
        records = to_storage_format(records)

        if self._rules is not None:
            response.warning = unread_stream_warning(
                stream, records, self._rules, self._streams.folder
            )
        ignored = ignored_field_warning(stream, records, self._rules, request.json_lines)
        response.warning = response.warning or truncate_error(ignored)
        if response.warning:
            self._warn_once(response.warning)

        problems = find_oversized_records(stream, records, self._rules)
        problems += find_unusable_records(stream, records, self._rules, self._clock.now_us())
        if self._live_time is not None:
            problems += self._live_time.find_stale_impressions(stream, records)
        if not problems:
            return records

        ignored_suffix = f". Also, {ignored}" if ignored else ""
        unusable = np.logical_or.reduce([problem.rows for problem in problems])
        if request.on_unusable == pb.AppendRequest.SKIP:
            response.skipped = int(unusable.sum())
            response.warning = truncate_error(problems[0].reason + ignored_suffix)
            return records.take(arrow_array(np.flatnonzero(~unusable)))
        if unusable.all() or not all(problem.is_quarantined for problem in problems):
            raise RecordsError(f"{problems[0]}; nothing was appended{ignored_suffix}")
        response.warning = truncate_error(f"the job will quarantine {problems[0]}{ignored_suffix}")
        return records

    def _warn_once(self, warning: str) -> None:
        if warning not in self._warnings and len(self._warnings) < _MOST_WARNINGS:
            self._warnings.add(warning)
            logger.warning("%s", warning)

    @contextmanager
    def _reserve(self, size: int) -> Iterator[None]:
        """Count a request's bytes as in flight, or reject the request if they exceed the limit."""
        with self._lock:
            if self._bytes and self._bytes + size > self._most_bytes:
                reason = "the events service has too many records in flight; retry in a moment"
                raise _RejectedError(grpc.StatusCode.RESOURCE_EXHAUSTED, reason, _BUSY_S)
            self._bytes += size
        try:
            yield
        finally:
            with self._lock:
                self._bytes -= size

    @contextmanager
    def _acquire_permit(self, permits: threading.Semaphore, activity: str) -> Iterator[None]:
        if not permits.acquire(blocking=False):
            reason = f"too many clients are {activity}; try again later"
            raise _RejectedError(grpc.StatusCode.RESOURCE_EXHAUSTED, reason, _BUSY_S)
        try:
            yield
        finally:
            permits.release()
