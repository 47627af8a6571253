"""The Predict service over gRPC and HTTP.

Interface: `server.PredictServer`, `handlers.ModelHandlers`, `served_models`, `impressions`, `impression_columns` and `metrics`.
"""
