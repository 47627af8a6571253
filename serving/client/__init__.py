"""The client of the Predict service."""

from trilith.serving.client.predict_client import PredictClient, RetrySettings

__all__ = ["PredictClient", "RetrySettings"]
