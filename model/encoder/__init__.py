"""Sentence encoders: their files, the steps that they declare, and running them (ADR 0082)."""
