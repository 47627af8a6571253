"""Features and models, which turn events into batches, and batches into predictions.

Interface: `features`, `models`, `model.Model`, `pipeline`, `stage`, `batch.Batch`, `assemble`, `event_time`,
`fids` and `loss`.
"""
