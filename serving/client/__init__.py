"""The client of the Predict service.

Interface: `PredictClient` and `RetrySettings`.
"""

from trilith.serving.client.predict_client import PredictClient, RetrySettings

__all__ = ["PredictClient", "RetrySettings"]
