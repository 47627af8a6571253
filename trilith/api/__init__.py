"""What `import trilith` gives: jobs, the running loop, and clients, for programs in Python."""
