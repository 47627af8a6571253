"""The names of the columns that servers with selection rules log with each impression."""

# String: the candidate source to which the item is credited, such as "popular" or "trial".
SOURCE = "@source"
# Float: the seconds since the item entered the catalog, or null if the replica knew of an earlier view. Several
# requests can log it for one item, until the first view is synced.
WAIT = "@wait_s"
# Integer: the number of items in the server's catalog.
CATALOG = "@catalog_items"
