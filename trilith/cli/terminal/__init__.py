"""Terminal output and options that the trilith and ps-admin commands share.

Interface: `console`, `console_app`, `access_options` and `standard_streams.run_command`.
"""
