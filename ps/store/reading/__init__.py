"""Read the rows and variables of a checkpoint.

Interface: `restore`, `whole_shard`, `inspection`, `diff`, `verify`, `change_path` and `changed_rows`. Most build on `checkpoint_reader`.
"""
