"""The chunks of events that every source yields, and their event times."""
