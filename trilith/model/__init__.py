"""Features and models, which turn events into batches, and batches into predictions.

Interface: `features`, `models`, `model.Model`, `pipeline`, `stages`, `batch.Batch`, `assembly`, `columns`,
`labeling`, `fids` and `loss`.
"""
