"""Read the rows and variables of a checkpoint.

Interface: `restore`, `whole_shard`, `inspection`, `diff` and `verify`. Most build on `checkpoint_reader`.
"""
