"""Serve a model that is split across machines.

Interface: `part.Part`, `other_parts.OtherParts`, `part_client.PartClient`, `rows_service.RowsServer` and
`store_secret.StoreSecret`.
"""
