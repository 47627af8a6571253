"""Locate, load and run the sentence encoders of text features (docs/design/pytorch.md).

Interface: `files.EncoderSpec`, `files.locate_encoder_files` and `text_encoder.TextEncoder`.
"""
