"""Restore the links in trilith/ before a build. pyproject.toml has all settings."""

from pathlib import Path

from setuptools import setup

# pip and uv unpack each link of a ZIP archive as a file that holds the link's target.
for entry in Path(__file__).with_name("trilith").iterdir():
    target = f"../{entry.name}"
    if entry.is_file() and entry.read_bytes() == target.encode():
        entry.unlink()
        entry.symlink_to(target)

setup()
