"""The status page of a running job, and the same metrics for Prometheus.

Interface: `server.StatusPage`, `snapshot.JobSnapshot`, `incidents.IncidentLog` and `health.find_problems`.
"""
