"""The methods of a Model on its engine, for tables, single records, slates and recommendations (ADR 0087).

Interface: `predictions`, `single_records`, `choices`, `recommendations`, and `saving` for pickles.
"""
