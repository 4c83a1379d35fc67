"""The options that most commands share, and the printing of results.

A command's first parameter is an ``Invocation``, or a ``Result`` if it needs no cluster.
``as_typed`` replaces that parameter with the corresponding command-line options.
"""

import inspect
import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import StrEnum
from functools import cached_property, partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import typer

from cluster.commands import streams
from cluster.config.topology import PORT_MAX
from cluster.encodings import known_encoding
from cluster.errors import CommandError, UsageError
from cluster.local.admin import MANY
from cluster.local.vardir import DEFAULT_ROOT, VarDirectory
from kvnode.topology.ids import parse_document_id
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.pasting import wrapped

# rich and the launcher take longer to import than `stele get` takes to run, so they are imported on
# demand.
# ruff: noqa: PLC0415
if TYPE_CHECKING:
    from rich.console import Console, RenderableType

    from cluster.commands.tables import Shown

#: Output to a pipe or a file needs no omitted columns or wrapped lines.
_WIDTH_WITHOUT_TERMINAL: Final = 1_000


class Output(StrEnum):
    """The values of ``--output``."""

    TABLE = "table"
    JSON = "json"


def console(*, beside: bool = False) -> "Console":
    """Return the console for messages. With ``beside``, it uses stderr to keep stdout for JSON."""
    from rich.console import Console

    stream = sys.stderr if beside else sys.stdout
    return Console(
        stderr=beside,
        width=None if stream.isatty() else _WIDTH_WITHOUT_TERMINAL,
        # Otherwise rich would turn the location docs.csv:100: into an emoji.
        emoji=False,
    )


OutputOption = Annotated[Output, typer.Option("-o", "--output", help="Output format.")]


class Result:
    """Prints a command's result, as text and tables or as one JSON value.

    Messages contain commands for the default cluster, such as `stele status`. This class rewrites
    them for the cluster that the user chose.
    """

    var = VarDirectory(DEFAULT_ROOT)

    def __init__(self, output: OutputOption = Output.TABLE) -> None:
        self.is_json = output is Output.JSON

    @cached_property
    def screen(self) -> "Console":
        """The console for messages."""
        return console(beside=self.is_json)

    def say(self, text: str) -> None:
        """Print a progress message."""
        from cluster.local.launch import say

        say(self.screen, self.var.pasteable(text))

    def finish(self, value: object, *shown: "Shown", exit_code: int = 0) -> None:
        """Print the result, and exit if ``exit_code`` is not 0.

        ``value`` is the result for JSON output, and ``shown`` is the same as tables and text.
        """
        if self.is_json:
            print_json(value)
        else:
            from cluster.commands.tables import show

            its = (self.var.pasteable(one) if isinstance(one, str) else one for one in shown)
            show(self.screen, *its)
        if exit_code:
            raise typer.Exit(int(exit_code))

    def write(self, value: object, text: str) -> None:
        """Print ``text`` verbatim, or ``value`` for JSON output."""
        if self.is_json:
            print_json(value)
        else:
            typer.echo(text.removesuffix("\n"))


def path(typed: str) -> Path:
    """Parse a path argument for which ``-`` means standard input or output.

    ``Path`` shortens ``./-`` to ``-``, so a file of that name gets its absolute path. Help pages
    show this function's name as the argument's type.
    """
    parsed = Path(typed)
    if typed == "-":
        return parsed
    if os.path.exists(parsed) and not os.access(parsed, os.R_OK):  # noqa: PTH110 (never raises)
        raise typer.BadParameter(f"Path {typed!r} is not readable.")
    return parsed.absolute() if parsed == Path("-") else parsed


def _chosen_cluster(context: typer.Context, var: Path) -> Path:
    """Return the cluster given after the command, or else the one given before it."""
    source = context.get_parameter_source("var")
    is_typed = source is not None and source.name == "COMMANDLINE"
    return var if is_typed or context.obj is None else Path(context.obj)


VarOption = Annotated[
    Path,
    typer.Option(
        "--var",
        "--cluster",
        envvar=["STELE_CLUSTER", "STELE_VAR"],
        help="Cluster directory or operator file.",
        metavar="DIR",
        callback=_chosen_cluster,
    ),
]


class Invocation(Result):
    """A ``Result`` for a command that acts on a cluster."""

    def __init__(self, var: VarOption = DEFAULT_ROOT, output: OutputOption = Output.TABLE) -> None:
        super().__init__(output)
        self.var = VarDirectory(var)

    @property
    def settings(self) -> ClusterSettings:
        return self.var.settings()

    def chosen(
        self,
        regions: Sequence[str] | None = None,
        zones: Sequence[str] | None = None,
        names: Sequence[str] | None = None,
    ) -> Sequence[NodeSettings]:
        """Return the nodes that match the filter options; all nodes if there are none."""
        from cluster.local.launch import named

        nodes = named(self.var, names) if names else self.settings.node
        found = [
            node
            for node in nodes
            if (not regions or node.region in regions) and (not zones or node.zone in zones)
        ]
        if not found:
            there = dict.fromkeys(f"{node.zone} in region {node.region}" for node in nodes)
            raise UsageError(f"no node matches these options. The zones are {', '.join(there)}.")
        return found


def as_typed(command: Callable[..., None]) -> Callable[..., None]:
    """Wrap a command for typer, replacing its ``Result`` or ``Invocation`` with options."""
    first, *others = inspect.signature(command).parameters.values()
    kind = first.annotation
    if not (isinstance(kind, type) and issubclass(kind, Result)):
        return command
    given = inspect.signature(kind).parameters

    @wraps(command)
    def run(**typed: Any) -> None:  # noqa: ANN401 (as their options say)
        result = kind(**{name: typed.pop(name) for name in given})
        try:
            command(result, **typed)
        except CommandError as error:
            error.args = tuple(map(result.var.pasteable, error.args))
            raise

    own = [one.replace(kind=one.KEYWORD_ONLY) for one in (*others, *given.values())]
    run.__signature__ = inspect.Signature(own)  # type: ignore[attr-defined]
    return run


def complete_node(context: typer.Context, incomplete: str) -> list[str]:
    """Return the node ids that start with ``incomplete``, for shell completion."""
    typed = context.params.get("var") or context.find_root().params.get("cluster")
    try:
        nodes = VarDirectory(typed or DEFAULT_ROOT).settings().node
    except UsageError:
        return []
    return [node.id for node in nodes if node.id.startswith(incomplete)]


NodesArgument = Annotated[
    list[str],
    typer.Argument(
        metavar="NODE...",
        help="Node ids such as a2, or edge for the load balancer.",
        autocompletion=complete_node,
    ),
]
NodeArgument = Annotated[
    str, typer.Argument(metavar="NODE", help="Node id, such as a2.", autocompletion=complete_node)
]
SomeNodesArgument = Annotated[
    list[str] | None,
    typer.Argument(metavar="[NODE...]", help="Node ids, such as a2.", autocompletion=complete_node),
]
AllOption = Annotated[
    bool, typer.Option("--all", help=f"List every node, even if there are more than {MANY}.")
]
RegionsOption = Annotated[
    list[str] | None, typer.Option("--region", help="Only nodes in this region.", metavar="REGION")
]
ZonesOption = Annotated[
    list[str] | None, typer.Option("--zone", help="Only nodes in this zone.", metavar="ZONE")
]
NodeOption = Annotated[
    list[str] | None,
    typer.Option(
        "--node",
        help="Only this node. May be repeated.",
        metavar="NODE",
        autocompletion=complete_node,
    ),
]
WaitOption = Annotated[bool, typer.Option(help="Wait until the operation has finished.")]
ConfigOption = Annotated[
    Path | None,
    typer.Option(help="TOML file with settings that override the defaults.", metavar="FILE"),
]
WatchOption = Annotated[bool, typer.Option("--watch", help="Refresh every second until Ctrl-C.")]
LikeOption = Annotated[
    Path | None,
    typer.Option(
        metavar="OLD",
        help=(
            "Reuse the id and secret of the cluster in directory OLD, in order to restore its "
            "backup."
        ),
    ),
]
TenantOption = Annotated[
    str,
    typer.Option(
        "--tenant", help="Tenant that owns the documents (secure clusters only).", metavar="NAME"
    ),
]
EncodingOption = Annotated[
    str | None,
    typer.Option(
        help="Text encoding, such as cp1252 (default: UTF-8, or as the byte-order mark says).",
        metavar="NAME",
        callback=known_encoding,
    ),
]


def check_id(document: str) -> None:
    """Raise UsageError if the argument is not a document id."""
    if parse_document_id(document) is None:
        raise UsageError(f"{document} is not a document id. Use the UUID that the create returned.")


def address_of(typed: str, option: str) -> tuple[str, int]:
    """Split HOST:PORT, and strip the brackets of an IPv6 address."""
    host, _, port = typed.rpartition(":")
    if not (host and port.isascii() and port.isdigit() and 0 < int(port) <= PORT_MAX):
        raise UsageError(
            f"{option} {typed} is not an address. Use HOST:PORT, such as 127.0.0.1:8080."
        )
    return host.strip("[]"), int(port)


def watch(
    look: Callable[[], object], every_s: float, pause: Callable[[float], object] = time.sleep
) -> None:
    """Call ``look`` repeatedly, until Ctrl-C or until standard output has no reader.

    ``pause`` waits between calls. If it returns a true value, the loop stops.
    """
    with suppress(KeyboardInterrupt):
        while streams.is_read():
            look()
            if pause(every_s):
                break


@contextmanager
def redrawn() -> Iterator[Callable[["RenderableType"], None]]:
    """Yield a function that redraws its previous output in place.

    In a pipe or a dumb terminal, the function appends instead.
    """
    from rich.live import Live

    screen = console()
    if screen.is_terminal and not screen.is_dumb_terminal:
        with Live(console=screen, auto_refresh=False) as live:
            yield partial(live.update, refresh=True)
    else:
        yield screen.print


#: Takes the number of completed steps and, if a step is not one document, the number of documents.
Advance = Callable[..., None]


@contextmanager
def bars(screen: "Console") -> Iterator[Callable[[str, int], Advance]]:
    """Yield a function that starts a progress bar, given its name and number of steps.

    The bar shows documents per second and the remaining time. It is hidden without a terminal.
    """
    from rich.progress import Progress, TextColumn

    columns = *Progress.get_default_columns(), TextColumn("{task.fields[rate]:>10}")
    hidden = not screen.is_terminal
    with Progress(*columns, console=screen, transient=True, disable=hidden) as progress:

        def begin(name: str, total: int) -> Advance:
            task = progress.add_task(name, total=total, rate="")
            began_s, done = time.monotonic(), 0

            def advance(steps: int, documents: int | None = None) -> None:
                nonlocal done
                done += steps if documents is None else documents
                rate = done / max(time.monotonic() - began_s, 1e-3)
                progress.update(task, advance=steps, rate=f"{rate:,.0f}/s")

            return advance

        yield begin


def print_json(value: object, *, one_line: bool = False) -> None:
    typer.echo(json.dumps(msgspec.to_builtins(value), indent=None if one_line else 2))


def note(sentence: str) -> None:
    """Print a message to standard error."""
    from rich.console import Console

    screen = Console(stderr=True, emoji=False)
    typer.echo(wrapped(sentence, screen.width) if screen.is_terminal else sentence, err=True)
