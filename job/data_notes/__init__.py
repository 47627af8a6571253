"""What is noteworthy of a job's data before anything is learned from it: told by train, serve and validate."""
