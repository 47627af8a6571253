"""Guard a stored model against harmful edits of its job file and code (docs/design/checkpoints.md#changes).

`edits` finds what has changed, `comparison` scores both models on recent examples, `coverage` lists the edits that
the comparison misses, and `review` decides whether the change may run. `keys` has the effect of each job key. If an edit
changes the values of a feature, `reread` gets the new values from the source.

Interface: `review.review_change`.
"""
