"""Profile a data file and write a job file for it, for `trilith init`.

Interface: `draft`, `drafter.Options`, `job_text.render_job_file`, `features.infer_feature`, `pairs.select_feature_crosses` and `errors`.
"""
