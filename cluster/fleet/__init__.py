"""Start and stop a job's shard servers, workers and replicas.

Interface: `local` runs them in one process, and `ray` on a cluster. Both use `job_processes` and `job_ports`.
"""
