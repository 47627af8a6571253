"""Profile a data file and write a job file for it, for `trilith init`.

Interface: `draft.draft_job`, `drafter.Options`, `job_text.job_text`, `features.infer_feature` and `errors`.
"""
