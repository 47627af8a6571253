"""Run and operate a job's processes, either as threads of one process or on a Ray cluster.

Interface: `fleet` runs a job, and `admin` operates it. `progress`, `verdict` and `errors` describe a run.
"""
