"""Provides Python 3.14's ``compression.zstd``, from a backport on older versions."""

import sys

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

__all__ = ["zstd"]
