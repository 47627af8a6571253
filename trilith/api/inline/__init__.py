"""The methods of a Model on its engine, for tables, single records, slates and recommendations (docs/design/library.md#model).

Interface: `predictions`, `single_records`, `choices`, `recommendations`, and `saving` for pickles.
"""
