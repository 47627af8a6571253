"""Guard a stored model against harmful edits of its job file and code (docs/design/checkpoints.md#changes).

`edits` finds what has changed, `comparison` scores both models on recent examples, and `review` decides whether the
change may run.

Interface: `review.review_change`.
"""
