"""A client of the whole loop: asks for predictions, and says what users did."""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

from trilith.base.clock import SystemClock
from trilith.ingest.errors import SinkError
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.joiner.spec import UNUSED
from trilith.serving.client import PredictClient
from trilith.serving.prediction import Prediction

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from pathlib import Path

    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.ingest.events_service.client import Record
    from trilith.ingest.events_service.connection import EventsAddress
    from trilith.serving.exploration.policies import Explore
    from trilith.serving.recommend.messages import Recommendation, Where
    from trilith.serving.requests import FeatureValue


class Client:
    """Talks to a job that serves, wherever it runs. For any thread; close it, or use it in a `with`."""

    def __init__(
        self,
        targets: str | Sequence[str],
        events: str | EventsAddress | None = None,
        *,
        token: str | Path | None = None,
        events_token: str | Path | None = None,
        tls: Tls | None = None,
        actions: str = "actions",
        timeout_s: float = 2.0,
        clock: Clock | None = None,
    ) -> None:
        """targets: host:port of one or more Predict servers. events: host:port of the events service; None: the
        client only asks. token: for predictions, itself or a file with it; events_token: for events, by default
        the same. tls: of both services; None: plain text. actions: the stream that join.actions of the job names.
        timeout_s: for a prediction with all its retries.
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
        explore: Explore | None = None,
        timeout_s: float | None = None,
    ) -> Prediction:
        """What the model says of each candidate; see serving.client.predict_client.PredictClient.predict."""
        return self._predict.predict(
            context,
            candidates,
            event_ts_us=event_ts_us,
            request_id=request_id,
            explore=explore,
            timeout_s=timeout_s,
        )

    def recommend(
        self,
        context: Mapping[str, FeatureValue],
        k: int = 10,
        *,
        where: Where | None = None,
        exclude: FeatureValue = None,
        include_had: bool = False,
        event_ts_us: int | None = None,
        request_id: str = "",
        timeout_s: float | None = None,
    ) -> Recommendation:
        """The k best of all items; see serving.client.predict_client.PredictClient.recommend."""
        return self._predict.recommend(
            context,
            k,
            where=where,
            exclude=exclude,
            include_had=include_had,
            event_ts_us=event_ts_us,
            request_id=request_id,
            timeout_s=timeout_s,
        )

    def feedback(
        self,
        request: Prediction | str,
        item: object,
        action: str = "click",
        value: float = 1.0,
        *,
        event_ts_us: int | None = None,
    ) -> None:
        """Say what a user did with an item that he was shown. Returns at once; flush() waits.

        request: the answer that showed it, or its id. item: as serve.impressions.item of the job identifies it.
        event_ts_us: when it was done; None: now. Raises SinkError where there is no events service, and what
        EventsClient.append does.
        """
        self.append(
            self._actions,
            {
                "request_id": request.request_id if isinstance(request, Prediction) else request,
                "item": item,
                "action": action,
                "value": value,
                "event_ts_us": self._clock.now_us() if event_ts_us is None else event_ts_us,
            },
        )

    def discard(
        self, request: Prediction | str, item: object = None, *, event_ts_us: int | None = None
    ) -> None:
        """Report that a response, or one item of it, was not shown, so that it yields no example.

        Call it within the shortest window of the job. Responses that predict() and recommend() did not return need
        no report. The arguments and errors are those of feedback().
        """
        self.feedback(request, item, UNUSED, event_ts_us=event_ts_us)

    def append(self, stream: str, records: Record | Iterable[Record]) -> None:
        """Append to a stream of the events service; see ingest.events_service.client.EventsClient.append."""
        if self._events is None:
            raise SinkError(
                "there is no events service: give the client `events`, or the job file a section `events`"
            )
        self._events.append(stream, records)

    def flush(self) -> None:
        """Return once all that was appended is durable. Raises ingest.errors.AppendError."""
        if self._events is not None:
            self._events.flush()

    def close(self) -> None:
        """Flush, and close the connections. Idempotent."""
        try:
            if self._events is not None:
                self._events.close()
        finally:
            self._predict.close()
