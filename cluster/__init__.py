"""Run and operate a job's processes, either as threads of one process or on a Ray cluster.

Interface: `fleet` runs a job, and `admin` operates it. `errors` has the errors of a run.
"""
