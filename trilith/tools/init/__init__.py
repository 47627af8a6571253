"""Profile a data file and write a job file for it, for `trilith init`.

The steps are: `sample` reads records, `columns` profiles them, and `draft` chooses a drafter (`label_drafter`,
`recommender` or `catalog`). For --online, `closed_loop` adds serving. `trial` does a dry run, and `job_text` writes the file.

Interface: `draft`, `drafter.Options`, `job_text.render_job_file`, `features.infer_feature`, `pairs.select_feature_crosses` and `errors`.
"""
