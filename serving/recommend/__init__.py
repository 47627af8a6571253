"""Top-k retrieval: search the item catalog, and rank the shortlist with the full model (ADR 0062).

Interface: `recommender.Recommender`. `messages` defines the filters and results.
"""
