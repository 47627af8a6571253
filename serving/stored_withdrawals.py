"""Follow the withdrawals in a checkpoint store, for a server that no coordinator sends them to."""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING

from trilith.base.errors import StoreError
from trilith.ps.store.withdrawals import read_withdrawals

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.store.location import Location
    from trilith.serving.predict.predictor import Predictor

logger = logging.getLogger(__name__)

_POLL_S = 1.0


def follow_withdrawals(
    predictor: Predictor,
    location: Location,
    stop: threading.Event,
    is_needed: Callable[[], bool] = lambda: True,
) -> None:
    """Poll the store in a thread until `stop` is set, whenever is_needed(), if the model recommends."""

    def poll() -> None:
        served, is_failing = predictor.withdrawals, False
        while not stop.wait(_POLL_S):
            try:
                if is_needed():
                    served.update(read_withdrawals(location, served.current))
                is_failing = False
            except StoreError as error:
                if not is_failing:
                    logger.warning("cannot read new withdrawals; will retry: %s", error)
                is_failing = True

    if predictor.spec.recommended is not None:
        threading.Thread(target=poll, name="withdrawals", daemon=True).start()
