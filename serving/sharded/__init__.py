"""Serve a model that is split across machines."""
