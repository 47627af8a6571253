"""The Predict service over gRPC and HTTP.

Interface: `server.PredictServer`, `handlers.ModelHandlers`, `served_models`, `impressions` and `metrics`.
"""

from typing import TYPE_CHECKING

from trilith._moved import forward

if not TYPE_CHECKING:
    __getattr__ = forward(__name__, "trilith.serving.server.server")
