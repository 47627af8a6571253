"""Convert the stored data of earlier releases to the current form (docs/design/checkpoints.md#migrations).

A migration is a function on plain data, which only the reader of that data calls. It spells out the names and sizes of
its formats, because they must stay as they are when the rest of Trilith changes.

Old format                                    Conversion
A checkpoint without a recipe                 recipes.infer_recipe() reads the decisions from its names.
A recipe of version 1                         recipes.migrate_recipe() names the rules of that version.
A description without labels (to 2d85291)     labels.find_labels() finds them in the rest of the checkpoint.
State rows without sort keys (to 499ec90)     state_tables.migrate_table() widens the table, and pad_rows() its rows.
Counter settings as a sentence (to 499ec90)   state_tables.migrate_table() writes them as JSON.
Quantiles without sketches (to 499ec90)       state_tables.migrate_variable() gives them room for empty sketches.
A joiner's state of versions 2 to 4           joiner.migrate_state() completes its counts, so that they balance.
A PyTorch embedding with less metadata        embeddings.migrate_metadata() adds the missing members.
A quarantine reason without a code            reasons.rejection_code() finds the code by the reason's wording.
A hold's reason without a code                reasons.hold_code() does the same.

These conversions need more than the old data, so they are elsewhere:

A recipe without `trained_keep`               job.recipe.negatives applies the job's rules to the stored keys.
A module without a full trace                 model.models.pytorch.changes.stored_module runs the user's code.
A pickled object with fewer attributes        Its class completes it in __setstate__().

Interface: `recipes`, `labels`, `state_tables`, `joiner`, `embeddings` and `reasons`.
"""
