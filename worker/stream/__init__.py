"""Merge a worker's partitions by event time, split them into batches, and prepare the batches for training.

Interface: `reader.StreamReader`, `micro_batch.MicroBatch`, `transformations.transform_pass` and `shared_stream.SharedStream`.
"""
