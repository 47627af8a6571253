"""Top-k recommendation from positive events: candidate sources over state tables, and a ranker (docs/design/retrieval.md#recommender).

Interface: `tables` defines the state, `updates` computes its changes, and `retrieval` finds and ranks the candidates
of `requests`. `sources` lists the candidate sources. `core` joins them into a model, and `purge` finds a
deleted user's rows.
"""
