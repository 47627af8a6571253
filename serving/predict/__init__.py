"""Compute predictions from a request and a replica."""
