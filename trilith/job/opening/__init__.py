"""Open the resources that a job names: its sources, streams, services and other jobs' models.

Interface: `source`, `join`, `events` and `runtime` for the planner; `stream` for a plan; `checkpoint` for a spec.
"""
