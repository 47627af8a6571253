"""The Predict service over gRPC and HTTP."""

from typing import TYPE_CHECKING

from trilith._moved import forward

if not TYPE_CHECKING:
    __getattr__ = forward(__name__, "trilith.serving.server.server")
