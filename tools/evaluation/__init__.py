"""What other policies would have brought, by the log of one that explored."""
