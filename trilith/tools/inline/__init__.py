"""A package name in older pickles of a Model. The code is in api.inline.

Interface: `saving`.
"""
