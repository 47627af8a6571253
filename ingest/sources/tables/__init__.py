"""Tables of Delta Lake and Iceberg: their logs say which files of a folder count."""
