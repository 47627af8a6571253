"""Serve a model that is split across machines.

Interface: `part.Part`, `part_exchange.PartExchange`, `other_parts.OtherParts`, `followed_parts.FollowedParts`,
`part_client.PartClient`, `rows_service.RowsServer` and `store_secret.StoreSecret`.
"""
