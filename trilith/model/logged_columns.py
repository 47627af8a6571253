"""The names of the columns that servers log with each impression for selection rules and A/B tests."""

# Integer: the item's place in its slate, from 0.
POSITION_COLUMN = "position"
# String: the candidate source to which the item is credited, such as "popular" or "trial".
SOURCE = "@source"
# Float: the seconds since the item entered the catalog, or null if the replica knew of an earlier view. Several
# requests can log it for one item, until the first view is synced.
WAIT = "@wait_s"
# Integer: the number of items in the server's catalog.
CATALOG = "@catalog_items"
# Any model logs these if an A/B test assigned the request: its arm, and a random group of its user or request ID.
AB_ARM = "ab_arm"
AB_GROUP = "ab_group"
# String, which the joiner adds: the deferred label whose final value the record has.
FINAL_LABEL = "tally_label"
