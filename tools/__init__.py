"""Offline and diagnostic tools that the trilith command and the Python API run.

Interface: `compare`, `demo`, `evaluation`, `load`, `report`, `scoring` and `stored_model`.
"""
