"""Terminal handling that `trilith` and `ps-admin` share."""
