"""The readers of all file formats except delimited text.

Interface: `columnar`, `jsonl`, `libsvm`, `sparse` and `tfrecord`.
"""
