"""Loads a command by its name, MODULE.FUNCTION in this package."""

from collections.abc import Callable
from functools import cache
from importlib import import_module
from importlib.abc import InspectLoader
from importlib.util import find_spec
from inspect import CO_HAS_DOCSTRING
from types import CodeType


def import_command(command: str) -> Callable[..., None]:
    from cluster.commands.options import with_shared_options  # noqa: PLC0415 (slow to import)

    module, _, function = command.partition(".")
    return with_shared_options(getattr(import_module(f"{__package__}.{module}"), function))


def describe_command(command: str) -> Callable[..., None]:
    """Return a function that has only the command's docstring, for the list in ``stele --help``.

    The module is not run, because importing every command would take most of the time.
    """

    def described() -> None:
        raise AssertionError(f"{command} was loaded only for its description")

    module, _, function = command.partition(".")
    described.__doc__ = _docstrings_in(module)[function]
    return described


@cache
def _docstrings_in(module: str) -> dict[str, str]:
    spec = find_spec(f"{__package__}.{module}")
    assert spec is not None
    assert isinstance(spec.loader, InspectLoader)
    code = spec.loader.get_code(spec.name)
    assert code is not None
    return {
        function.co_name: function.co_consts[0]
        for function in code.co_consts
        if isinstance(function, CodeType) and function.co_flags & CO_HAS_DOCSTRING
    }
