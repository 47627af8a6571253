"""The online joiner: impressions and actions become examples, exactly one for each impression."""
