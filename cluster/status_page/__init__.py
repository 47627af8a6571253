"""The status page of a running job, and the same metrics for Prometheus.

Interface: `server.StatusPage`, `snapshot.JobSnapshot`, `incidents.Incidents` and `health.problems_of`.
"""
