"""Locate, load and run the sentence encoders of text features (ADR 0082).

Interface: `files.EncoderSpec`, `files.locate_encoder_files` and `text_encoder.TextEncoder`.
"""
