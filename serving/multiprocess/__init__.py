"""Serve one replica from several processes."""
