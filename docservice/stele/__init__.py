"""Stele's Python client by its short name: ``stele.Client("http://127.0.0.1:8080")``.

Its names are those of ``docservice.client``, errors included.
"""

from docservice.client import *  # noqa: F403 (exactly what its __all__ names)

#: Of both distributions, ``stele`` and ``stele-client``, which read it here when they are built.
__version__ = "0.2.0"
