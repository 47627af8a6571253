"""Merge a worker's partitions by event time, split them into batches, and prepare the batches for training.

Interface: `reader.StreamReader`, `micro_batch.MicroBatch`, `preparation.prepare_batches` and `shared_stream.SharedStream`.
"""
