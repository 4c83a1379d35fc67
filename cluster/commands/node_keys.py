"""``stele node-keys``: creates and rotates a list of node keys. It prints only their names."""

import re
import sys
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

from cluster.commands.options import Invocation, Reporter, path
from cluster.commands.privileges import Privilege, needs
from cluster.errors import CommandError, UsageError
from cluster.secure.key_lists import is_credential_source, lock_key_list
from kvnode.config.commands import quote_path
from kvnode.config.key_list import CREDENTIALS_DIRECTORY
from kvnode.views import routes
from kvnode.views.formatting import format_list
from kvnode.views.key_usage import KeyUsage, retirement_obstacle, summarise_key_usage
from kvnode.views.node_keys import NodeKeysView

_STATUS_BYTES_MAX: Final = 64 * 1024 * 1024
_KEEP_A_COPY: Final = (
    "Keep a copy of the list, apart from the data and its snapshots. No backup has these keys, and "
    "a node's data is unreadable without them."
)

ListArgument = Annotated[Path, typer.Argument(metavar="FILE", help="The list of node keys.")]


class _Status(msgspec.Struct):
    """The part of ``stele status -o json`` that shows whether a key is unused."""

    all_nodes: bool
    node_keys: list[KeyUsage]


def create(call: Reporter, file: ListArgument) -> None:
    """Create a list with one new key. An existing file is never overwritten.

    If root runs this command, the list gets the owner of its directory.
    """
    with lock_key_list(file) as listed:
        listed.create()
        names = listed.names()
    setting = CREDENTIALS_DIRECTORY / file.name if is_credential_source(file) else file.absolute()
    call.print_final_result(
        {"file": str(file), "keys": names},
        f"Created {file} with the key {names[0]}.",
        _KEEP_A_COPY,
        f'For a node on this host, set storage.node_keys to "{setting}" (see docs/encryption.md).',
    )


def add(call: Reporter, file: ListArgument) -> None:
    """Put a new key first in a list, and keep all others."""
    with lock_key_list(file) as listed:
        listed.add()
        names = listed.names()
    call.print_final_result(
        {"file": str(file), "keys": names},
        f"Added the key {names[0]} to {file}, before {format_list(names[1:])}.",
        _KEEP_A_COPY,
        _delivery_advice(file),
        f"Then run `stele node-keys retire {quote_path(file)} {names[-1]}`.",
    )


@needs(Privilege.ROOT)
def retire(
    call: Invocation,
    file: ListArgument,
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="The key's name, as `stele status` shows it.")
    ],
    status: Annotated[
        Path | None,
        typer.Option(
            metavar="JSON",
            parser=path,
            help="Read the current output of `stele status -o json` from this file (- for standard "
            "input), if this machine cannot query the nodes.",
        ),
    ] = None,
) -> None:
    """Remove a key from a list, if every node confirms that it is unused.

    Otherwise the command changes nothing, and exits with code 1. Snapshots from the time of that
    key no longer open with this list.
    """
    name = _parse_name(name)
    with lock_key_list(file) as listed:
        if name not in (names := listed.names()):
            raise UsageError(
                f"{file} has no key {name}, so nothing was changed. It has {format_list(names)}."
            )
        if name == names[0]:
            raise CommandError(
                f"{name} is the first key of {file}, so nodes wrap with it. First run "
                f"`stele node-keys add {quote_path(file)}`."
            )
        usages = _read_usages(status) if status else summarise_key_usage(_query_nodes(call))
        if obstacle := retirement_obstacle(name, names[0], usages):
            raise CommandError(
                f"nothing was changed, because {obstacle}. {_delivery_advice(file)} Repeat this "
                "command once `stele status` reports the key as unused."
            )
        listed.remove(name)
        names = listed.names()
    call.print_final_result(
        {"file": str(file), "keys": names, "retired": name},
        f"Removed the unused key {name} from {file}, which keeps {format_list(names)}.",
        _delivery_advice(file),
        "Replace your own copy too: old snapshots stay readable while any copy has the key.",
    )


@needs(Privilege.ROOT)
def adopt(
    call: Invocation,
    names: Annotated[
        list[str],
        typer.Argument(
            metavar="NAME...", help="The first key of each new list, as `stele doctor` names it."
        ),
    ],
) -> None:
    """Let running nodes switch to a list that lacks their key in use.

    Use this only if that key is lost. The nodes wrap their keys again, and then no longer start
    with the previous list. Exits with code 1 if a node could not be checked.
    """
    names, views = [*map(_parse_name, names)], _query_nodes(call)
    waiting = {
        node: view.rejected_list[0]
        for node, view in views.items()
        if view and view.rejected_list and view.rejected_list[0] in names
    }
    unchecked = [node for node, view in views.items() if view is None]
    caveats = [f"Not checked: {format_list(unchecked)}."] if unchecked else []
    if unknown := [name for name in names if name not in waiting.values()]:
        problem = (
            f"no node has rejected a list that starts with {format_list(unknown)}, so nothing was "
            "changed. `stele doctor` names the lists that await a confirmation."
        )
        raise CommandError(" ".join([problem, *caveats]))
    for node, name in waiting.items():
        call.cluster.send(call.cluster.node_named(node), routes.ADOPT_NODE_KEYS(name))
        call.report(f"{node} now switches to the key {name}.")
    call.print_final_result(
        {"confirmed": [*waiting], "not_checked": unchecked},
        *caveats,
        "Do not stop a node while `stele doctor` reports that it needs the old key.",
        _KEEP_A_COPY,
        exit_code=bool(unchecked),
    )


def _parse_name(argument: str) -> str:
    if not re.fullmatch("[0-9a-f]{6}", name := argument.strip().lower()):
        # The argument may be the key itself, so the message does not repeat it.
        raise UsageError(
            "NAME is not the name of a node key. Pass its six hexadecimal digits, as "
            "`stele status` shows them."
        )
    return name


def _delivery_advice(file: Path) -> str:
    if is_credential_source(file):
        return "The service gets the list only with `systemctl restart stele`."
    return "If nodes read a copy of this file, such as a Kubernetes Secret, update that."


def _query_nodes(call: Invocation) -> dict[str, NodeKeysView | None]:
    """Return the report of every node, or None if it has given none."""
    roster = call.cluster.roster
    statuses = call.cluster.send_to_all(routes.STATUS(), roster.nodes).received
    return {
        node.id: statuses[node.id].node_keys if node.id in statuses else None
        for node in roster.nodes
    }


def _read_usages(file: Path) -> list[KeyUsage]:
    if file != Path("-"):
        with file.open("rb") as opened:
            content = opened.read(_STATUS_BYTES_MAX)
    elif sys.stdin is None or sys.stdin.isatty():
        content = b""
    else:
        content = sys.stdin.buffer.read(_STATUS_BYTES_MAX)
    try:
        status = msgspec.json.decode(content, type=_Status)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        raise UsageError(
            "the input of --status is not a cluster's status, so nothing was changed. Pass the "
            "output of `stele status -o json`, from this release."
        ) from None
    if not status.all_nodes:
        raise UsageError(
            "the status covers only some nodes, and others may need the key. Get it without "
            "--node, --zone and --region."
        )
    return status.node_keys
