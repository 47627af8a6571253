"""The Predict service over gRPC and HTTP.

Interface: `server.PredictServer`, `handlers.ModelHandlers`, `served_models`, `impressions`, `impression_columns` and `metrics`.
"""

from typing import TYPE_CHECKING

from trilith._moved import make_forwarding_getattr

if not TYPE_CHECKING:
    __getattr__ = make_forwarding_getattr(__name__, "trilith.serving.server.server")
