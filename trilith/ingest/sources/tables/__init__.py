"""Read Delta Lake and Iceberg tables, whose logs list the data files of each table version.

Interface: `opening.open_table`, `opening.open_catalog_table`, `source.TableSource` and `lake_table.LakeTable`.
"""
