"""An in-memory Stele server for application tests: ``with stele.testing.server() as url:``."""

try:
    from docservice.standin import Url, server
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "stele.testing needs the server package: install stele in addition to stele-client"
    ) from error

__all__ = ["Url", "server"]
