"""Profile a data file and write a job file for it, for `trilith init`.

Interface: `draft.draft_job`, `draft.Options`, `job_text.job_text` and `errors`.
"""
