"""An in-memory Stele server for application tests: ``with stele.testing.server() as url:``.

``python -m stele.testing`` runs it as a process, for tests in other languages.
"""

try:
    from docservice.standin.command import main as _main
    from docservice.standin.server import Url, server
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "stele.testing needs the server package: run `pip install .` in a checkout of Stele, or "
        "install its wheel. The name stele on PyPI belongs to another project."
    ) from error

__all__ = ["Url", "server"]

if __name__ == "__main__":
    _main()
