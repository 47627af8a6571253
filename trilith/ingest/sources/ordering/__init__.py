"""Read records in another order than the stored one, or several times.

Interface: `ordered`, `shuffled` and `passes`.
"""
