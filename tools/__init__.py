"""Offline and diagnostic tools: compare, report, load test, demo, scoring and evaluation."""
