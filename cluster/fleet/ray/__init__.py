"""Place, start, monitor and stop a job's processes on a Ray cluster.

Interface: `launch`, `cluster_run.ClusterRun`, `shipping.JobText` and `report.JobResult`.
"""
