"""Select members of nested values by their dotted names.

Interface: `stored_columns` for Arrow data, `json_columns` for parsed JSON, and `text_members` for JSON inside strings.
"""
