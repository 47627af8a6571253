"""The HTTP endpoints for sending events. They forward JSON requests to the gRPC events service."""

import json
import math
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta, Struct

from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError
from trilith.base.rpc.addresses import is_loopback
from trilith.base.rpc.http_calls import (
    Double,
    Endpoint,
    HttpCall,
    HttpError,
    HttpService,
    Int64,
    decode_json_body,
    translate_decode_errors,
)
from trilith.base.rpc.json_bodies import check_container_count, parse_json
from trilith.base.rpc.tokens import TokenChecker
from trilith.ingest import events_pb2 as pb
from trilith.ingest.events_service.redaction import without_paths
from trilith.ingest.events_service.relay import EventsRelay, RelayError
from trilith.ingest.events_service.server import EventsLimits
from trilith.ingest.joiner.spec import ACTION, REPORT, UNUSED
from trilith.model.columns.canonical import as_string

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.rpc.tls import Tls
    from trilith.ingest.events_service.settings import EventsServiceSection

# How long a request without a deadline waits for the service, such as during a handover.
_TIMEOUT_S = 20.0
_LIMITS = EventsLimits()
# The maximum size of an append request apart from its records.
_FRAME_BYTES = 2_048
_LONGEST_NAME = 200
# Any number with this many digits fits into an int64.
_MOST_DIGITS = 18
_CLICK = "click"
# The descriptions of the query parameters of appends, and of item calls.
_APPEND_PARAMETERS = {
    "producer": "A unique name for the sender. Together with sequence, it makes retries safe.",
    "sequence": "The request's number, starting at 1 and increasing for each producer and stream. A request "
    "whose number is not above the last one has no effect if it is a retry, and is otherwise rejected.",
}
_ITEM_PARAMETERS = {
    "event_ts_us": "The call's time. Retries with the same time take effect only once."
}


class Feedback(Struct, forbid_unknown_fields=True):
    """A user's action on an item from a prediction or recommendation response."""

    request_id: Annotated[str | Int64, Meta(description="The response's request_id.")]
    item: Annotated[
        str | Int64 | Double | bool | None,
        Meta(
            description="The item, as identified by serve.impressions.item. Required unless action is unused."
        ),
    ] = None
    action: Annotated[
        str,
        Meta(
            description="The user's action. The action unused means that the response, or this item, was not "
            "shown and yields no training example."
        ),
    ] = _CLICK
    value: Double = 1.0
    event_ts_us: Annotated[
        Int64 | None, Meta(description="Microseconds since the Unix epoch. 0 or null means now.")
    ] = None


class Shown(Struct, forbid_unknown_fields=True):
    """The items that a user was shown from the response to a request with will_report."""

    request_id: Annotated[str | Int64, Meta(description="The response's request_id.")]
    items: Annotated[
        list[str | Int64 | Double | bool | None],
        Meta(
            description="The items in display order, as identified by serve.impressions.item. null stands "
            "for an item that was not a candidate."
        ),
    ]
    event_ts_us: Annotated[
        Int64 | None, Meta(description="Microseconds since the Unix epoch. 0 or null means now.")
    ] = None


class Appended(Struct, omit_defaults=True):
    """Confirmation that the records are durable. `is_repeated` is true if the request was a retry."""

    records: Int64
    is_repeated: bool
    warning: Annotated[str, Meta(description="Why some records will not be trained on.")] = ""


class RestoreItems(Struct, forbid_unknown_fields=True):
    """The IDs of the items to restore."""

    items: list[str | Int64]


class WithdrawItems(RestoreItems, forbid_unknown_fields=True):
    """The IDs of the items to withdraw. With `until_updated`, an update also restores them."""

    until_updated: bool = False


class ItemsChanged(Struct, omit_defaults=True):
    """Confirmation that the change is durable. `items` is the number of items in the request."""

    items: Int64
    warning: Annotated[str, Meta(description="Why a value may not have the intended effect.")] = ""


class Forget(Struct, forbid_unknown_fields=True):
    """The categorical feature that identifies users, and the IDs to delete."""

    feature: str
    ids: list[str | Int64]


class Forgotten(Struct):
    """Confirmation that the deletion is durable. Unless it `is_complete`, a process has yet to apply it."""

    is_complete: bool


class _AnyObject(Struct, gc=False):
    """A JSON object whose members are skipped."""


_Feedbacks = Feedback | list[Feedback]
_Reports = Shown | list[Shown]
_Records = Annotated[
    dict[str, Any] | list[dict[str, Any]],
    Meta(description="A record, an array, or JSON lines. event_ts_us defaults to now."),
]
_FEEDBACKS: msgspec.json.Decoder[_Feedbacks] = msgspec.json.Decoder(_Feedbacks)
_REPORTS: msgspec.json.Decoder[_Reports] = msgspec.json.Decoder(_Reports)
_WITHDRAW = msgspec.json.Decoder(WithdrawItems)
_RESTORE = msgspec.json.Decoder(RestoreItems)
# The path, the type of the request's body and the summary of each item call, by gRPC method.
_ITEM_ROUTES = {
    "UpdateItems": (
        "/v1/items",
        dict[str, Any] | list[dict[str, Any]],
        "Add items or change their attributes. null clears an attribute.",
    ),
    "WithdrawItems": ("/v1/items/withdraw", WithdrawItems, "Stop recommending items at once."),
    "RestoreItems": ("/v1/items/restore", RestoreItems, "End the withdrawal of items."),
}
_FORGET = msgspec.json.Decoder(Forget)
_OBJECTS = msgspec.json.Decoder(list[_AnyObject])
_ELEMENTS = msgspec.json.Decoder(list[msgspec.Raw])


def build_events_http_service(
    section: EventsServiceSection | None,
    actions: str,
    target: str | None,
    host: str,
    tls: Tls | None,
) -> HttpService:
    """Build the HTTP endpoints that accept events. Raises SpecError for unusable token files.

    `section` is None if the job accepts no events. `actions` names the stream that receives user feedback.
    `target` is passed to EventsRelay, which forwards the events. `host` and `tls` are those of the HTTP port.
    """
    clock = SystemClock()
    relay = None if section is None else EventsRelay(section, clock, target)
    # The events service enforces each token's rate limit.
    tokens = [replace(token, calls_per_s=None) for token in section.tokens] if section else []
    insecure_reason = None if section is None else _insecure_port_reason(section, host, tls)

    def forward(call: HttpCall, method: str, build_request: Callable[[], Any]) -> Any:
        """Check that the caller may write, and then call a method of the events service."""
        if relay is None:
            why = "this job does not accept events; add an events section to its job file"
            raise HttpError("NOT_FOUND", why)
        if insecure_reason is not None:
            raise HttpError("PERMISSION_DENIED", insecure_reason)
        if call.may_be_remote and not tokens:
            why = (
                "events from a browser or through a proxy could poison the model; add events.tokens"
            )
            raise HttpError("PERMISSION_DENIED", why)

        request = build_request()
        send = relay.append if method == "Append" else partial(relay.call, method)
        left_s = call.time_remaining()
        # If no tokens are configured, the caller's token is ignored.
        token = call.token.decode() if tokens else ""
        try:
            return send(request, _TIMEOUT_S if left_s is None else left_s, token)
        except RelayError as error:
            raise HttpError(error.code, str(error), error.retry_after_s) from error
        except SpecError as error:
            why = f"cannot call the events service: {without_paths(str(error))}"
            raise HttpError("UNAVAILABLE", why) from error

    def append(call: HttpCall, stream: str, lines_of: Callable[[bytes], bytes]) -> Appended:
        response = forward(
            call, "Append", lambda: _build_append_request(call, stream, lines_of(call.body))
        )
        return Appended(response.records, response.is_repeated, response.warning)

    def default_time_us(call: HttpCall) -> int | None:
        """Return the time for feedback without one. A numbered request gets none, so that its retries are equal."""
        return None if "producer" in call.parameters else clock.now_us()

    def change_items(method: str, call: HttpCall) -> ItemsChanged:
        time = call.parameters.get("event_ts_us", "0")
        if not time.isdecimal() or len(time) > _MOST_DIGITS:
            raise HttpError("INVALID_ARGUMENT", "event_ts_us must be a Unix time in microseconds")
        build_request = partial(_build_items_request, method, call.body, event_ts_us=int(time))
        response = forward(call, method, build_request)
        return ItemsChanged(response.items, response.warning)

    def forget(call: HttpCall) -> Forgotten:
        def build_request() -> pb.ForgetRequest:
            parsed = decode_json_body(_FORGET, call.body)
            return pb.ForgetRequest(feature=parsed.feature, ids=map(str, parsed.ids))

        return Forgotten(forward(call, "Forget", build_request).is_complete)

    endpoints = (
        Endpoint(
            verb="POST",
            path="/v1/feedback",
            method="Feedback",
            summary="Report users' actions on the items that they were shown.",
            work=lambda call: append(
                call, actions, partial(_feedback_to_jsonl, now_us=default_time_us(call))
            ),
            response=Appended,
            request=_Feedbacks,
            query=_APPEND_PARAMETERS,
        ),
        Endpoint(
            verb="POST",
            path="/v1/shown",
            method="Shown",
            summary="Report which candidates of a request were shown, and in which order.",
            work=lambda call: append(
                call, actions, partial(_shown_items_to_jsonl, now_us=default_time_us(call))
            ),
            response=Appended,
            request=_Reports,
            query=_APPEND_PARAMETERS,
        ),
        Endpoint(
            verb="POST",
            path="/v1/events/{stream}",
            method="Append",
            summary="Append records to a stream atomically.",
            work=lambda call: append(call, call.parameters["stream"], _records_to_jsonl),
            response=Appended,
            request=_Records,
            query=_APPEND_PARAMETERS,
        ),
        *(
            Endpoint(
                verb="POST",
                path=path,
                method=method,
                summary=summary,
                work=partial(change_items, method),
                response=ItemsChanged,
                request=body_type,
                query=_ITEM_PARAMETERS,
            )
            for method, (path, body_type, summary) in _ITEM_ROUTES.items()
        ),
        Endpoint(
            verb="POST",
            path="/v1/forget",
            method="Forget",
            summary="Delete users.",
            work=forget,
            response=Forgotten,
            request=Forget,
        ),
    )
    return HttpService(
        name="events",
        endpoints=endpoints,
        threads=_LIMITS.threads,
        max_calls=_LIMITS.max_calls,
        max_message_bytes=_LIMITS.max_message_bytes - _FRAME_BYTES,
        tokens=TokenChecker(tokens, clock) if tokens else None,
        close=(lambda: None) if relay is None else relay.close,
    )


def _insecure_port_reason(section: EventsServiceSection, host: str, tls: Tls | None) -> str | None:
    """Return the reason to reject events on this HTTP port, if it is less secure than the events service."""
    if not section.tokens and not is_loopback(host):
        return "other machines can reach this port and could poison the model with events; add events.tokens"
    if section.tls is None:
        return None
    # The port needs TLS too. If the service checks client certificates, the port must use the same authority.
    is_as_strict = tls is not None and section.tls.ca in (None, tls.ca)
    if not is_as_strict:
        return "events.tls is stricter than this port's TLS settings; use the same settings in serve.tls"
    return None


def _build_append_request(call: HttpCall, stream: str, lines: bytes) -> pb.AppendRequest:
    producer = call.parameters.get("producer", "")
    sequence = call.parameters.get("sequence", "")
    is_number = sequence.isdecimal() and len(sequence) <= _MOST_DIGITS
    if (producer or sequence) and not (producer and is_number):
        why = "send producer (a name) and sequence (an integer from 1) together"
        raise HttpError("INVALID_ARGUMENT", why)
    if not all(name.isprintable() and len(name) <= _LONGEST_NAME for name in (stream, producer)):
        why = f"stream and producer names must have at most {_LONGEST_NAME} printable characters"
        raise HttpError("INVALID_ARGUMENT", why)

    request = pb.AppendRequest(
        stream=stream, producer=producer, sequence=int(sequence or 0), json_lines=lines
    )
    if request.ByteSize() > _LIMITS.max_message_bytes:
        raise HttpError("INVALID_ARGUMENT", "the request is too large; send smaller batches")
    return request


def _build_items_request(method: str, body: bytes, **more: Any) -> object:
    if method == "UpdateItems":
        return pb.UpdateItemsRequest(json_lines=_records_to_jsonl(body), **more)
    if method == "RestoreItems":
        return pb.RestoreItemsRequest(
            items=map(str, decode_json_body(_RESTORE, body).items), **more
        )
    parsed = decode_json_body(_WITHDRAW, body)
    items = map(str, parsed.items)
    return pb.WithdrawItemsRequest(items=items, until_updated=parsed.until_updated, **more)


def _feedback_to_jsonl(body: bytes, now_us: int | None) -> bytes:
    """Convert a feedback request body to JSON lines. A missing event time is set to `now_us`."""
    parsed = decode_json_body(_FEEDBACKS, body)
    several = parsed if isinstance(parsed, list) else [parsed]
    for feedback in several:
        # Go, Java and .NET write "" and 0 for fields that are not set.
        feedback.action = feedback.action or _CLICK
        feedback.event_ts_us = feedback.event_ts_us or now_us

        if feedback.request_id == "":
            raise HttpError(
                "INVALID_ARGUMENT", "`request_id` is empty; copy it from the prediction response"
            )
        if not math.isfinite(feedback.value):
            raise HttpError(
                "INVALID_ARGUMENT", f"`value` is {feedback.value}; send a finite number"
            )
        if isinstance(feedback.item, float):
            feedback.item = as_string(feedback.item)
        if feedback.item in (None, "") and feedback.action != UNUSED:
            why = f"missing required field `item`; only the action {UNUSED} may omit it"
            raise HttpError("INVALID_ARGUMENT", why)
    return msgspec.json.Encoder().encode_lines(several)


def _shown_items_to_jsonl(body: bytes, now_us: int | None) -> bytes:
    """Convert reports of shown items to JSON lines of actions. A missing event time is set to `now_us`."""
    parsed = decode_json_body(_REPORTS, body)
    several = parsed if isinstance(parsed, list) else [parsed]
    for report in several:
        report.event_ts_us = report.event_ts_us or now_us
        report.items = [
            as_string(item) if isinstance(item, float) else item for item in report.items
        ]
    records = [{ACTION: REPORT, **msgspec.structs.asdict(report)} for report in several]
    return msgspec.json.Encoder().encode_lines(records)


def _records_to_jsonl(body: bytes) -> bytes:
    """Convert a JSON array or a single JSON object to JSON lines. Return any other body unchanged."""
    with translate_decode_errors(body):
        check_container_count(body)
        if body.lstrip().startswith(b"["):
            records = _split_json_array(body)
        else:
            try:
                parse_json(body)
            except msgspec.MsgspecError, ValueError, RecursionError:
                return body  # JSON lines; the events service reports an invalid one
            records = [body]
    # JSON strings cannot contain raw newlines.
    return b"\n".join(record.replace(b"\n", b" ") for record in records)


def _split_json_array(array: bytes) -> list[bytes]:
    """Split a JSON array of objects into one JSON document per object. Raises an error for invalid JSON."""
    try:
        _OBJECTS.decode(array)  # stops at the first other value, of which there may be millions
    except msgspec.ValidationError:  # an element is no object; this error is also a DecodeError
        raise
    except msgspec.DecodeError:  # the array may have NaN, which only parse_json() accepts
        records = msgspec.convert(parse_json(array), list[dict[str, Any]])
        return [json.dumps(record).encode() for record in records]
    return [bytes(element) for element in _ELEMENTS.decode(array)]
