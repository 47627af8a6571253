"""Infer what the order of a job's first records means (docs/design/sources.md#slates).

Interface: `inferred_slates` finds slates without an ID, `grouping` finds logs that are grouped by a column, and
`sorted_items` finds histories whose order is no sequence.
"""
