"""Detect likely problems in a job's data before training, for the train, serve and validate commands.

Interface: `notes.collect_data_warnings`, `data_facts.profile_data` and `ids.check_rounded_ids`. The init command
also uses `note`, `condense`, `data_facts.sample_spans`, `label_leakage.find_leak`, `ids.find_placeholders` and `times.guess_formats`.
"""
