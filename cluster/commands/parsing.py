"""Decides what repeated options mean, and where on the command line an option may stand.

Rules
-----
1. The last value of a repeated option wins, so that a caller can override a wrapper's defaults.
   But two values are rejected if they select documents, a tenant or a cluster to change, because
   ``--tenant a --tenant b`` would silently skip a tenant.
2. An option before a subcommand, as in ``stele --cluster DIR layout -o json plan``, counts as an
   option of that subcommand. Only ``--cluster`` may precede a command that has no use for it, so
   that a shell alias can include it.
3. In a command with the argument VALUE, a negative number is a value rather than an option.
4. The parser's errors quote no credential, and no surplus argument of ``stele secret``, which may
   be a word of the secret.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from typing import Any, Final

from typer.core import TyperCommand, TyperGroup, TyperOption

from cluster.errors import UsageError
from cluster.terminal import redactor

# Depending on typer's version, the context's class belongs to click or is private.
# ruff: noqa: ANN401

_CLUSTER_OPTION: Final = "--cluster"
#: The options that select documents or a tenant, alone or after their command's name.
_SELECTING_OPTIONS: Final = frozenset(
    {
        "--key",
        "--tenant",
        *("access-log --subject", "access-log --id", "access-log --by"),
        "erase --column",
        "erase --generation",
        "export --since",
        "export --until",
    }
)
#: The options that select a cluster, or a part of it.
_CLUSTER_OPTIONS: Final = frozenset({_CLUSTER_OPTION, "--directory", "--region"})
#: The commands that change no cluster. A command that is not listed counts as changing it.
_READING_COMMANDS: Final = frozenset(
    {
        *("status", "doctor", "logs", "top", "events", "ring", "hints", "owners", "traces"),
        *("trace", "get", "export", "backup", "config get", "layout plan", "upgrade status"),
        *("rotate status", "token list", "edge config", "prometheus targets", "prometheus config"),
        *("secret status", "access-log"),
    }
)
_MINUS_SIGN_PATTERN: Final = re.compile(r"^-(?=\.?\d[\d_.eE+-]*$)")
#: The key in ``context.meta`` of the options that preceded the subcommand.
_EARLIER_OPTIONS: Final = f"{__name__}.earlier"


class StrictGroup(TyperGroup):
    """A command with subcommands, which passes its options on to them."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        inherited = _take_earlier_options(self, ctx)
        with _redact_parser_errors():
            ctx.meta[_EARLIER_OPTIONS] += _check_options(self, ctx, [*inherited, *args])
            return super().parse_args(ctx, [*inherited, *args])

    def invoke(self, ctx: Any) -> Any:
        with _redact_parser_errors():
            return super().invoke(ctx)


class StrictCommand(TyperCommand):
    """A command that rejects two values of an option that selects what it acts on."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        args = [*_take_earlier_options(self, ctx), *args]
        if any(parameter.opts == ["value"] for parameter in self.params):
            # This rejects all unknown options, so only numbers remain to be let through.
            _check_options(self, ctx, [_MINUS_SIGN_PATTERN.sub("", word) for word in args])
            ctx.ignore_unknown_options = True
        else:
            _check_options(self, ctx, args)
        if ctx.parent is None or ctx.parent.info_name != "secret":
            return super().parse_args(ctx, args)
        ctx.allow_extra_args = True
        if (surplus := super().parse_args(ctx, args)) and not ctx.resilient_parsing:
            raise UsageError("too many arguments. Put quotes around a value that has spaces.")
        return surplus


@contextmanager
def _redact_parser_errors() -> Iterator[None]:
    """Hide credentials in the errors that typer prints by itself. Their classes may be private."""
    try:
        yield
    except Exception as error:
        if hasattr(error, "format_message") and hasattr(error, "message"):
            error.message = redactor().redact_error(error.message)
        raise


def _take_earlier_options(command: TyperCommand | TyperGroup, context: Any) -> list[str]:
    """Remove the options that apply to a command from the context, and return them (rule 2)."""
    earlier: list[str] = context.meta.get(_EARLIER_OPTIONS, [])
    has_cluster = any(_CLUSTER_OPTION in parameter.opts for parameter in command.params)
    kept = [word for word in earlier if word.startswith(f"{_CLUSTER_OPTION}=") and not has_cluster]
    context.meta[_EARLIER_OPTIONS] = kept
    return [word for word in earlier if word not in kept]


def _check_options(command: TyperCommand | TyperGroup, context: Any, args: list[str]) -> list[str]:
    """Return the given options as ``--name=value`` or ``--flag``. Raises UsageError (rule 1)."""
    # A copy of the command in which all options are lists shows the values that typer would drop.
    collector = copy(command)
    collector.params = [copy(option) for option in command.params]
    for parameter in collector.params:
        parameter.multiple = True
    values_by_name = collector.make_parser(context).parse_args([*args])[0]
    given: list[str] = []
    for option in command.params:
        if not isinstance(option, TyperOption):
            continue
        name, values = max(option.opts, key=len), values_by_name.get(option.name or "", ())
        words = [
            (name if value else option.secondary_opts[0]) if option.is_flag else f"{name}={value}"
            for value in values
        ]
        distinct = {*map(os.path.realpath, values)} if name == _CLUSTER_OPTION else {*words}
        # A group passes its options on, so its subcommand decides.
        is_checked = isinstance(command, TyperCommand) and not context.resilient_parsing
        if len(distinct) > 1 and is_checked and not option.multiple and _selects(name, context):
            raise UsageError(
                f"{' and '.join(dict.fromkeys(words))} conflict, because {name} takes one value. "
                "Pass only one of them, or run the command once for each."
            )
        given += words
    return given


def _selects(option: str, context: Any) -> bool:
    """Return whether a command's option selects documents, a tenant or a cluster to change."""
    names = []
    while context.parent is not None:
        names.append(context.info_name)
        context = context.parent
    command = " ".join(reversed(names))
    if option in _CLUSTER_OPTIONS:
        return command not in _READING_COMMANDS
    return not _SELECTING_OPTIONS.isdisjoint((option, f"{command} {option}"))
