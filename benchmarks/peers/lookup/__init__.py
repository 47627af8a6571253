"""The CPU time of lookups on a replica, against that of Redis."""
