"""Scoring: a file of records in, a file of predictions out."""
