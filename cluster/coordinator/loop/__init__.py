"""The coordinator's side of a user's own training loop: its requests, its operations and its marks.

Interface: `requests`, `operations`, `marks` and `reports`.
"""
