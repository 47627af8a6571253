"""The best of all items: a catalog of what each is worth to whom, a search in it, and the whole model for the shortlist (ADR 0062)."""
