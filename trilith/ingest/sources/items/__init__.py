"""Read a list of items, such as a shop's export, as catalog updates.

Interface: `item_list`.
"""
