"""The client that requests predictions from a job and sends user feedback to it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Self

from trilith.api.frames import as_records
from trilith.base.clock import SystemClock
from trilith.ingest.errors import RecordsError, SinkError
from trilith.ingest.events_pb2 import ForgetRequest
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.joiner.spec import ITEMS, REPORT, UNUSED
from trilith.serving.client import PredictClient
from trilith.serving.prediction import Prediction
from trilith.serving.recommend_messages import values_to_strings

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from pathlib import Path

    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import Token
    from trilith.ingest.events_service.client import Record
    from trilith.ingest.events_service.connection import EventsAddress
    from trilith.serving.embeddings import Embeddings
    from trilith.serving.exploration.policies import Explore
    from trilith.serving.recommend_messages import Item, Recommendation, Where
    from trilith.serving.requests import FeatureValue


class Client:
    """A thread-safe client for predictions and feedback. Close it, or use it as a context manager.

    Examples:
        With `job` and `events` from the example in Job:

        >>> with job.serve(events) as loop, trilith.Client(loop.address, timeout_s=60) as client:
        ...     client.predict({}, [{"item": "lamp"}, {"item": "chair"}]).probabilities.shape
        (2,)
    """

    def __init__(
        self,
        targets: str | Sequence[str],
        events: str | EventsAddress | None = None,
        *,
        token: Token | None = None,
        events_token: str | Path | None = None,
        tls: Tls | None = None,
        actions: str = "actions",
        timeout_s: float = 2.0,
        clock: Clock | None = None,
    ) -> None:
        """Connect to a serving job.

        Args:
            targets: host:port of one or more prediction servers.
            events: host:port of the events service, which is required to send feedback.
            token: A token or token file for the prediction servers.
            events_token: The same for the events service. The default is `token`.
            tls: TLS settings for both services, or None for plaintext.
            actions: The stream that receives feedback (join.actions in the job file).
            timeout_s: The deadline of a prediction, including retries.
        """
        self._predict = PredictClient(targets, timeout_s=timeout_s, token=token, tls=tls)
        self._events = (
            None if events is None else EventsClient(events, token=events_token or token, tls=tls)
        )
        self._actions = actions
        self._clock = clock or SystemClock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def predict(
        self,
        context: Mapping[str, FeatureValue],
        candidates: Sequence[Mapping[str, FeatureValue]],
        *,
        event_ts_us: int | None = None,
        request_id: str = "",
        will_report: bool = False,
        places: int | None = None,
        explore: Explore | None = None,
        timeout_s: float | None = None,
    ) -> Prediction:
        """Score candidate items for a context, such as a user. See PredictClient.predict for details."""
        return self._predict.predict(
            context,
            candidates,
            event_ts_us=event_ts_us,
            request_id=request_id,
            will_report=will_report,
            places=places,
            explore=explore,
            timeout_s=timeout_s,
        )

    def recommend(
        self,
        context: Mapping[str, FeatureValue] | None = None,
        k: int = 10,
        *,
        session: FeatureValue = None,
        guest: FeatureValue = None,
        where: Where | None = None,
        exclude: FeatureValue = None,
        max_per: Mapping[str, int] | None = None,
        page: str = "",
        include_had: bool = False,
        explore: Explore | None = None,
        event_ts_us: int | None = None,
        request_id: str = "",
        will_report: bool = False,
        timeout_s: float | None = None,
    ) -> Recommendation:
        """Retrieve the top k of all known items for a context. See PredictClient.recommend for details."""
        return self._predict.recommend(
            context,
            k,
            session=session,
            guest=guest,
            where=where,
            exclude=exclude,
            max_per=max_per,
            page=page,
            include_had=include_had,
            explore=explore,
            event_ts_us=event_ts_us,
            request_id=request_id,
            will_report=will_report,
            timeout_s=timeout_s,
        )

    def similar(
        self,
        items: FeatureValue,
        k: int = 10,
        *,
        context: Mapping[str, FeatureValue] | None = None,
        where: Where | None = None,
        exclude: FeatureValue = None,
        max_per: Mapping[str, int] | None = None,
        page: str = "",
        event_ts_us: int | None = None,
        request_id: str = "",
        will_report: bool = False,
        timeout_s: float | None = None,
    ) -> Recommendation:
        """Retrieve the k items most similar to one item or several. See PredictClient.similar for details."""
        return self._predict.similar(
            items,
            k,
            context=context,
            where=where,
            exclude=exclude,
            max_per=max_per,
            page=page,
            event_ts_us=event_ts_us,
            request_id=request_id,
            will_report=will_report,
            timeout_s=timeout_s,
        )

    def lookup(
        self, feature: str, ids: FeatureValue, *, timeout_s: float | None = None
    ) -> Embeddings:
        """Return the embeddings of IDs of a feature in serve.lookup. See PredictClient.lookup for details."""
        return self._predict.lookup(feature, ids, timeout_s=timeout_s)

    def feedback(
        self,
        request: Prediction | str,
        item: object,
        action: str = "click",
        value: float = 1.0,
        *,
        event_ts_us: int | None = None,
    ) -> None:
        """Report a user's action on a shown item. This does not block; call flush() to wait for delivery.

        Args:
            request: The prediction that the item was shown from, or its request ID.
            item: The item's value in the column named by serve.impressions.item.
            value: The reward. For a binary label, 0 or less means that the action did not happen.
            event_ts_us: The time of the action in microseconds since the Unix epoch. Default: now.

        Raises:
            SinkError: If the client has no events service. See also EventsClient.append.
        """
        self._send_action(request, {"item": item, "action": action, "value": value}, event_ts_us)

    def shown(
        self, request: Prediction | str, items: Iterable[object], *, event_ts_us: int | None = None
    ) -> None:
        """Report which candidates were shown. Only these are trained on, at their reported positions.

        The request must have set `will_report`. The other arguments and errors are the same as for feedback().

        Args:
            items: The items in display order. None stands for an item that was not a candidate.
        """
        if isinstance(items, str | bytes):
            raise RecordsError(f"items is {items!r}; pass a list of items")
        self._send_action(request, {"action": REPORT, ITEMS: list(items)}, event_ts_us)

    def discard(
        self, request: Prediction | str, item: object = None, *, event_ts_us: int | None = None
    ) -> None:
        """Report that a response, or one of its items, was never shown, so that it is not trained on.

        Call this before the job's shortest label window ends. Requests that failed need no report. The
        arguments and errors are the same as for feedback().
        """
        self.feedback(request, item, UNUSED, event_ts_us=event_ts_us)

    def update_items(self, items: Any) -> None:
        """Add items or change their attributes, and wait until that is durable.

        Args:
            items: A record, a list of records, or a DataFrame. Each record has the item's column and any attributes.
                None clears an attribute, and an omitted attribute keeps its value.

        Raises:
            RecordsError: If a field is unknown or a value is invalid. A long list is sent in several requests, so
                earlier items may have been stored.
            SinkError: If the service does not confirm the change. The call is safe to repeat.
        """
        self._require_events().update_items(as_records(items))

    def withdraw_items(self, items: FeatureValue) -> None:
        """Remove one item or several from all recommendations, until they are restored. Raises like update_items()."""
        self._require_events().withdraw_items(values_to_strings("items", items))

    def restore_items(self, items: FeatureValue) -> None:
        """End the withdrawal of one item or several. Raises like update_items()."""
        self._require_events().restore_items(values_to_strings("items", items))

    def get_items(self, items: FeatureValue) -> list[Item]:
        """Return the state and the attributes of one item or several, as they are served."""
        return self._predict.get_items(items)

    def forget(self, feature: str, ids: FeatureValue) -> bool:
        """Delete one user or several for good, like `ps-admin forget`. Raises like update_items().

        The deletion is durable on return. The result is False if a shard or replica has yet to apply it.
        """
        request = ForgetRequest(feature=feature, ids=values_to_strings("ids", ids))
        return bool(self._require_events().call("Forget", request).is_complete)

    def _send_action(self, request: Prediction | str, fields: Record, at_us: int | None) -> None:
        request_id = request.request_id if isinstance(request, Prediction) else request
        at_us = self._clock.now_us() if at_us is None else at_us
        self.append(self._actions, {"request_id": request_id, **fields, "event_ts_us": at_us})

    def append(self, stream: str, records: Record | Iterable[Record]) -> None:
        """Append records to a stream of the events service. See EventsClient.append for details."""
        self._require_events().append(stream, records)

    def _require_events(self) -> EventsClient:
        if self._events is None:
            raise SinkError(
                "there is no events service: pass `events` to the client, or add an `events` section "
                "to the job file"
            )
        return self._events

    def flush(self) -> None:
        """Wait until all appended records are durable. Raises AppendError."""
        if self._events is not None:
            self._events.flush()

    def close(self) -> None:
        """Flush pending records and close the connections. Idempotent."""
        try:
            if self._events is not None:
                self._events.close()
        finally:
            self._predict.close()
