"""Decide how long each checkpoint is kept, and delete the others.

Interface: `maintenance` applies `retention` in the background, and `snapshots` are exempt from it. `choice` selects the checkpoint for a reader.
"""
