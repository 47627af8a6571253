"""The tasks of recommenders and feeds, and the parts that retrieval adds to any job (docs/design/models.md#tasks).

Interface: `next_item`, `feed` and `scored_feed` each define a task. `retrieval` has their tables and steps.
"""
