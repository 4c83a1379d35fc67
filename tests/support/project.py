"""Locates the checkout, for tests that read its source, docs or deployment files."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
