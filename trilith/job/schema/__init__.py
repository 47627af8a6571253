"""The keys of a job file, each validated on its own.

Interface: `job_file` loads a file, `settings` lists its sections, and `document` locates errors.
"""
