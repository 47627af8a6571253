"""Batch inference, which reads a file of records and writes a file of predictions.

Interface: `score`, `scorers.Scorer`, `records.ExampleReader` and `prediction_file`. `progressive` collects the
predictions of a training run.
"""
