"""Delete IDs from a running job.

Interface: `deletion_requests` checks a request, and `forgetting` carries it out.
"""
