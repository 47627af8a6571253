"""Find, identify and open a source's files, whatever their format.

Interface: `files`, `fingerprint`, `content` and `parts`. Each format implements `reader`.
"""
