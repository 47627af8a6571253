"""Top-k retrieval: search the item catalog, and rank the shortlist with the full model (docs/design/retrieval.md#catalog).

Interface: `recommender.Recommender`. The messages are in serving.recommend_messages.
"""
