"""The coordinator's side of a user's own training loop: its barrier, its requests and its marks.

Interface: `barrier`, `requests`, `operations`, `marks` and `reports`.
"""
