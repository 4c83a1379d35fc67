"""The Python client of Stele: ``stele.Client("http://127.0.0.1:8080")``.

This package re-exports the public names of ``docservice.client``, including the errors.
"""

from docservice.client import *  # noqa: F403 (it defines __all__)

#: The builds of both distributions, ``stele`` and ``stele-client``, read their version here.
__version__ = "0.10.0"
