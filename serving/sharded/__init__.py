"""Serve a model that is split across machines.

Interface: `part.Part`, `other_parts.OtherParts`, `part_client.PartClient` and `rows_service.RowsServer`.
"""
