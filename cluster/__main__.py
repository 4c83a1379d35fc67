"""The ``stele`` command: lists all commands, and turns errors into sentences.

Exit codes: 0 done; 1 not done, or degraded; 2 what was typed or a file's content is wrong; 3 no
node can be reached; 130 interrupted. An error is one sentence on standard error. With ``-o json``
standard output has nothing but the result; for commands that change processes, that is the state
after the change.
"""

import signal
import sys
from collections import defaultdict
from collections.abc import Callable, Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer.core import TyperGroup

from cluster.commands import (
    backup,
    clocks,
    documents,
    erase,
    hosts,
    layout,
    live,
    load,
    looking,
    nodes,
    planning,
    restore,
    status,
    streams,
    upgrade,
)
from cluster.commands.options import as_typed, note
from cluster.errors import CommandError, Interrupted

_Command = Callable[..., None]


#: Commands below one name, behind what its help says of it, or the command that the name alone is.
_Group = tuple[str | _Command, Mapping[str, _Command]]
#: What the help lists, by section.
_COMMANDS: Final[Mapping[str, Mapping[str, _Command | _Group]]] = {
    "Local cluster": {
        "up": nodes.up,
        "down": nodes.down,
        "clean": nodes.clean,
        "start": nodes.start,
        "stop": nodes.stop,
        "restart": nodes.restart,
    },
    "Monitoring": {
        "status": status.show_status,
        "doctor": status.show_doctor,
        "top": live.show_top,
        "events": live.follow_events,
        "logs": live.show_logs,
        "ring": looking.show_ring,
        "hints": looking.show_hints,
        "owners": looking.show_owners,
        "traces": looking.list_traces,
        "trace": looking.show_trace,
    },
    "Documents": {
        "put": documents.put,
        "get": documents.get,
        "rm": documents.rm,
        "recover": nodes.recover,
        "erase": erase.erase,
        "load": load.load,
        "export": restore.export,
        "backup": backup.backup,
        "restore": restore.restore,
    },
    "Repair and membership": {
        "repair": nodes.repair,
        "replace": nodes.replace,
        "trust": nodes.trust,
        "clocks": clocks.clocks,
        "drain": nodes.drain,
        "layout": (
            layout.show_layout,
            {
                "stage": layout.stage,
                "plan": layout.plan,
                "commit": layout.commit,
                "revert": layout.revert,
            },
        ),
        "leave": layout.leave,
        "forget": layout.forget,
        "upgrade": (
            "Check and finalize a rolling upgrade.",
            {"status": upgrade.status, "finalize": upgrade.finalize},
        ),
        "region": (
            "Declare a region lost, or readmit it.",
            {"gone": layout.give_up, "back": layout.take_back},
        ),
    },
    "Secure clusters on several hosts": {
        "cluster": ("Create a secure cluster on several hosts.", {"new": hosts.new}),
        "run": hosts.run,
        "unit": hosts.unit,
        "add": hosts.add,
        "renew": hosts.renew,
        "operator": (
            "Grant and revoke operator access.",
            {"new": hosts.new_operator, "revoke": hosts.revoke_operator},
        ),
        "token": (
            "Issue, list and revoke access tokens.",
            {"new": hosts.new_token, "list": hosts.list_tokens, "revoke": hosts.revoke_token},
        ),
        "tenant": (
            "Set rate limits for tenants.",
            {"limit": hosts.limit_tenant},
        ),
    },
    "Planning and configuration": {
        "capacity": planning.capacity,
        "config": ("Check cluster files.", {"check": planning.check_config}),
        "edge": ("Print configurations for load balancers.", {"config": planning.configure_edge}),
        "prometheus": (
            "Print configuration for Prometheus.",
            {
                "targets": planning.list_targets,
                "config": planning.configure_prometheus,
                "backup": planning.show_backup_age,
            },
        ),
    },
}
#: More than any first sentence has.
_WHOLE: Final = 1_000


class _Sections(TyperGroup):
    def format_commands(self, _: object, formatter: Any) -> None:  # noqa: ANN401 (of click)
        """List the commands by section, each with its whole first sentence; typer cuts it off."""
        sections: defaultdict[str, list[tuple[str, str]]] = defaultdict(list)
        width = max(map(len, self.commands))
        for name, command in self.commands.items():
            section = getattr(command, "rich_help_panel", None)
            sections[section if isinstance(section, str) else "Commands"].append(
                (name.ljust(width), command.get_short_help_str(_WHOLE))
            )
        for section, rows in sections.items():
            with formatter.section(section):
                formatter.write_dl(rows)


def _typer(**options: Any) -> typer.Typer:  # noqa: ANN401 (those of typer)
    return typer.Typer(
        cls=_Sections,
        context_settings={"help_option_names": ["-h", "--help"]},
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        **options,
    )


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"stele {version('stele')}")
        raise typer.Exit


def stele(
    context: typer.Context,
    cluster: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Cluster directory. May precede or follow the command."),
    ] = None,
    _: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Show the version and exit."
        ),
    ] = False,
) -> None:
    """Run, inspect and administer a Stele cluster."""
    context.obj = cluster


app = _typer(callback=stele, no_args_is_help=True)
for _section, _named in _COMMANDS.items():
    for _name, _command in _named.items():
        if isinstance(_command, tuple):
            _does, _verbs = _command
            _below = (
                _typer(help=_does, no_args_is_help=True)
                if isinstance(_does, str)
                else _typer(callback=as_typed(_does), invoke_without_command=True)
            )
            for _verb, _its in _verbs.items():
                _below.command(_verb)(as_typed(_its))
            app.add_typer(_below, name=_name, rich_help_panel=_section)
        else:
            app.command(_name, rich_help_panel=_section)(as_typed(_command))


def main() -> None:
    """Entry point of ``stele`` and ``python -m cluster``."""
    streams.attach()
    for number in (signal.SIGTERM, signal.SIGHUP):
        # What nohup, or a shell in the background, has the command ignore stays ignored.
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    try:
        app()
    except CommandError as error:
        told = ["interrupted"] if isinstance(error, Interrupted) else []
        _fail("; ".join([*told, *map(str, error.args)]), error.exit_code)
    except OSError as error:
        _fail(f"{error.filename or 'the system'}: {error.strerror or error}", 1)


def _fail(why: str, code: int) -> None:
    note(f"stele: {why.rstrip('.')}.")
    sys.exit(code)


if __name__ == "__main__":
    main()
