"""Events over HTTP: JSON becomes an append of the events service, which says what it says to gRPC."""

import json
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Annotated, Any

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
    decoded_json,
    decoding,
)
from trilith.base.rpc.json_bodies import check_containers, parse
from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import Tokens
from trilith.ingest import events_pb2 as pb
from trilith.ingest.events_service.relay import EventsRelay, RelayError
from trilith.ingest.events_service.server import EventsLimits
from trilith.ingest.events_service.settings import EventsServiceSection
from trilith.ingest.joiner.spec import UNUSED
from trilith.model.canonical import text_of

# A call without a deadline waits so long for a service, as while one process takes over from another.
_PATIENCE_S = 20.0
_LIMITS = EventsLimits()
# What an append has beside its records, at most.
_FRAME_BYTES = 2_048
_LONGEST_NAME = 200
_CLICK = "click"
_ONCE = {
    "producer": "With sequence, makes it safe to send a request again: a name that no other sender has.",
    "sequence": "1 for a producer's first request to a stream, and higher with each. One that is not above the last changes nothing.",
}


class Feedback(Struct, forbid_unknown_fields=True):
    """What a user did with an item that an answer showed."""

    request_id: Annotated[str | Int64, Meta(description="Of the answer.")]
    item: Annotated[
        str | Int64 | Double | bool | None,
        Meta(
            description="As serve.impressions.item identifies it. Required unless action is unused."
        ),
    ] = None
    action: Annotated[
        str,
        Meta(
            description="unused: the response, or this item of it, was not shown, and yields no example."
        ),
    ] = _CLICK
    value: Double = 1.0
    event_ts_us: Annotated[
        Int64 | None, Meta(description="Microseconds since the Unix epoch. 0 or null: now.")
    ] = None


class Appended(Struct, omit_defaults=True):
    """The records are durable. `is_repeated`: this producer had sent them before."""

    records: Int64
    is_repeated: bool
    warning: Annotated[str, Meta(description="Why the job will not train on some of them.")] = ""


class _AnyObject(Struct, gc=False):
    """A JSON object whose members are skipped."""


_Feedbacks = Feedback | list[Feedback]
_Records = Annotated[
    dict[str, Any] | list[dict[str, Any]],
    Meta(description="One record or several; also one on each line. Without event_ts_us: now."),
]
_FEEDBACKS: "msgspec.json.Decoder[_Feedbacks]" = msgspec.json.Decoder(_Feedbacks)
_OBJECTS = msgspec.json.Decoder(list[_AnyObject])
_ELEMENTS = msgspec.json.Decoder(list[msgspec.Raw])


def events_over_http(
    section: EventsServiceSection | None,
    actions: str,
    target: str | None,
    host: str,
    tls: Tls | None,
) -> HttpService:
    """section: None: the job takes no events, and callers are told so. actions: the stream that gets feedback. target: see
    EventsRelay. host, tls: of the HTTP server. Raises SpecError for token files that cannot be used.
    """
    clock = SystemClock()
    relay = None if section is None else EventsRelay(section, clock, target)
    # How often a token is said, the events service counts.
    sources = [replace(one, calls_per_s=None) for one in section.tokens] if section else []
    barred = None if section is None else _why_barred(section, host, tls)

    def append(call: HttpCall, stream: str, lines_of: Callable[[bytes], bytes]) -> Appended:
        if relay is None:
            why = "this job takes no events; add the section events to its job file"
            raise HttpError("NOT_FOUND", why)
        if barred is not None:
            raise HttpError("PERMISSION_DENIED", barred)
        if call.is_of_page and not sources:
            why = "any web page could teach the model anything; add events.tokens to take events from browsers"
            raise HttpError("PERMISSION_DENIED", why)
        if call.is_forwarded and not sources:
            why = "a proxy forwarded this call, so other machines could teach the model anything; add events.tokens"
            raise HttpError("PERMISSION_DENIED", why)
        request = _request(call, stream, lines_of(call.body))
        left_s = call.time_remaining()
        # Without tokens, whatever a caller says is of no account.
        token = call.token.decode() if sources else ""
        try:
            answer = relay.append(request, _PATIENCE_S if left_s is None else left_s, token)
        except RelayError as error:
            raise HttpError(error.code, str(error), error.retry_after_s) from error
        except SpecError as error:
            raise HttpError("UNAVAILABLE", f"the events service: {error}") from error
        return Appended(answer.records, answer.is_repeated, answer.warning)

    endpoints = (
        Endpoint(
            "POST",
            "/v1/feedback",
            "Feedback",
            "Say what users did with what they were shown.",
            lambda call: append(call, actions, partial(_feedback_lines, now_us=clock.now_us())),
            Appended,
            _Feedbacks,
            _ONCE,
        ),
        Endpoint(
            "POST",
            "/v1/events/{stream}",
            "Append",
            "Append records to a stream, all or none.",
            lambda call: append(call, call.parameters["stream"], _record_lines),
            Appended,
            _Records,
            _ONCE,
        ),
    )
    return HttpService(
        "events",
        endpoints,
        _LIMITS.threads,
        _LIMITS.max_calls,
        _LIMITS.max_message_bytes - _FRAME_BYTES,
        Tokens(sources, clock) if sources else None,
        close=(lambda: None) if relay is None else relay.close,
    )


def _why_barred(section: EventsServiceSection, host: str, tls: Tls | None) -> str | None:
    """Why this port would let somebody in whom the events service keeps out; None: it would not."""
    if not section.tokens and not is_loopback(host):
        return (
            "other machines reach this port, and could teach the model anything; add events.tokens"
        )
    if section.tls is not None and (tls is None or section.tls.ca not in (None, tls.ca)):
        return "events.tls asks more of callers than this port does; give serve.tls the same"
    return None


def _request(call: HttpCall, stream: str, lines: bytes) -> pb.AppendRequest:
    producer, sequence = (call.parameters.get(name, "") for name in _ONCE)
    is_number = sequence.isdecimal() and len(sequence) < 19
    if (producer or sequence) and not (producer and is_number):
        why = "send producer, a name, together with sequence, a whole number from 1 on"
        raise HttpError("INVALID_ARGUMENT", why)
    if not all(name.isprintable() and len(name) <= _LONGEST_NAME for name in (stream, producer)):
        why = f"the name of a stream or a producer has at most {_LONGEST_NAME} printable characters"
        raise HttpError("INVALID_ARGUMENT", why)
    request = pb.AppendRequest(
        stream=stream, producer=producer, sequence=int(sequence or 0), json_lines=lines
    )
    if request.ByteSize() > _LIMITS.max_message_bytes:
        raise HttpError("INVALID_ARGUMENT", "too many records at once; append them in parts")
    return request


def _feedback_lines(body: bytes, now_us: int) -> bytes:
    """With the time of their arrival here: one that waits for the events service must not miss its window."""
    said = decoded_json(_FEEDBACKS, body)
    several = said if isinstance(said, list) else [said]
    for one in several:
        # Go, Java and .NET write "" and 0 for fields that are not set.
        one.action = one.action or _CLICK
        one.event_ts_us = one.event_ts_us or now_us
        if one.request_id == "":
            raise HttpError("INVALID_ARGUMENT", "`request_id` is empty; send that of the response")
        if not math.isfinite(one.value):
            raise HttpError("INVALID_ARGUMENT", f"`value` is {one.value}; send a finite number")
        if isinstance(one.item, float):
            one.item = text_of(one.item)
        if one.item in (None, "") and one.action != UNUSED:
            why = f"missing required field `item`; only the action {UNUSED} may omit it"
            raise HttpError("INVALID_ARGUMENT", why)
    return msgspec.json.Encoder().encode_lines(several)


def _record_lines(body: bytes) -> bytes:
    """Convert an array or an object, over any number of lines, to one record a line. Any other body is left as it is."""
    with decoding(body):
        check_containers(body)
        if body.lstrip().startswith(b"["):
            records = _elements(body)
        else:
            try:
                parse(body)
            except (msgspec.MsgspecError, ValueError, RecursionError):
                return body  # JSON lines; the events service reports an invalid one
            records = [body]
    # JSON has no line end within a string.
    return b"\n".join(one.replace(b"\n", b" ") for one in records)


def _elements(array: bytes) -> list[bytes]:
    """Split a JSON array of objects. Raises as base.rpc.json_bodies.parse does."""
    try:
        _OBJECTS.decode(array)  # stops at the first other value, of which there may be millions
    except msgspec.ValidationError:
        raise
    except msgspec.DecodeError:  # maybe NaN
        records = msgspec.convert(parse(array), list[dict[str, Any]])
        return [json.dumps(one).encode() for one in records]
    return [bytes(one) for one in _ELEMENTS.decode(array)]
