"""Lists the public names of the Python client, for ``released_names.txt``.

At a release, add its names to the snapshot. Never remove a line from it:

    names=tests/clients/released_names.txt
    python -m tests.clients.names | LC_ALL=C sort -u -o $names - $names
"""

import inspect
from importlib import import_module
from importlib.util import find_spec

_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


def public_names():
    """Return a line for each export, base class, attribute and parameter."""
    lines = set()
    exported = import_module("docservice.client").__all__
    for module in filter(find_spec, ("docservice.client", "stele")):
        lines |= {f"{module}.{name}" for name in exported if hasattr(import_module(module), name)}
    for name in exported:
        lines.update(_describe(name, getattr(import_module("docservice.client"), name)))
    if find_spec("stele") and hasattr(import_module("stele"), "__path__"):
        testing = import_module("stele.testing")
        for name in testing.__all__:
            lines.add(f"stele.testing.{name}")
            lines.update(_describe(f"stele.testing.{name}", getattr(testing, name)))
    return lines


def _describe(name, value):
    if not inspect.isclass(value):
        yield from _parameters(name, value) if inspect.isfunction(value) else ()
        return
    ours = [base for base in value.__mro__ if base.__module__.startswith("docservice")]
    yield from (f"{name} is {base.__name__}" for base in ours[1:])
    is_error = issubclass(value, Exception)
    if is_error and getattr(value, "code", ""):
        # All of these inherit everything but their code.
        yield f"{name}.code = {value.code}"
        return
    if not issubclass(value, dict | str):
        yield from _parameters(name, value.__init__ if is_error else value)
    for base in ours:
        for member in {*vars(base), *inspect.get_annotations(base)}:
            if not member.startswith("_"):
                yield f"{name}.{member}"
                if inspect.isfunction(method := getattr(value, member, None)):
                    yield from _parameters(f"{name}.{member}", method)


def _parameters(name, function):
    parameters = [
        parameter
        for parameter in inspect.signature(function).parameters.values()
        if parameter.name != "self"
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]
    for position, parameter in enumerate(parameters):
        if parameter.kind in _POSITIONAL:
            yield f"{name}(#{position} {parameter.name})"
        if parameter.kind is not parameter.POSITIONAL_ONLY:
            yield f"{name}({parameter.name}=)"
        if parameter.default is not parameter.empty:
            yield f"{name}({parameter.name} is optional)"


if __name__ == "__main__":
    print("\n".join(sorted(public_names())))
