"""``stele config get``, ``set`` and ``unset`` read and change the settings of a running cluster."""

import json
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any, Final

import msgspec
import typer

from cluster.admin.copies import accept_restored_copies, raise_replication_factor
from cluster.admin.settings import ChangeOutcome
from cluster.commands.options import Invocation
from cluster.commands.tables import AutoFitTable, Printable
from cluster.edge.policy import LOAD_BALANCER_KEYS
from cluster.errors import EXIT_DEGRADED, UsageError
from cluster.hosts.settings import apply_change
from kvnode.config.overrides import KIND_BY_KEY, require_known_key, require_overridable
from kvnode.config.running import pinned_key_message
from kvnode.config.template import SETTING_DESCRIPTIONS
from kvnode.topology.ranges import RANGES_BY_KEY, describe_range_problem
from kvnode.topology.settings import COPIES_KEY
from kvnode.views import routes
from kvnode.views.formatting import format_count, format_list
from kvnode.views.settings import SettingsChange, SettingsView

#: The settings whose value is a list of strings.
_LIST_KEYS: Final = ("http.allowed_hosts", "http.cors_origins", "http.trusted_proxies")


def _complete_key(incomplete: str) -> list[str]:
    return [key for key in KIND_BY_KEY if key.startswith(incomplete)]


KeyArgument = Annotated[
    str,
    typer.Argument(
        metavar="KEY", help="A setting, such as redis.enabled.", autocompletion=_complete_key
    ),
]


def parse_value(key: str, text: str) -> object:
    """Parse a value as TOML. A string needs no quotes, and a list may be written as ``a,b``."""
    value: object = text.encode(errors="replace").decode()
    with suppress(tomllib.TOMLDecodeError, ValueError, TypeError, RecursionError):
        (parsed,) = tomllib.loads(f"value = {value}").values()
        # JSON would turn inf and nan into null, which is a valid value of some settings.
        json.dumps(parsed, allow_nan=False)
        value = parsed
    if key in _LIST_KEYS and isinstance(value, str):
        return value.replace(",", " ").split()
    return value


def _format_value(value: object) -> str:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return "unset" if value is None else json.dumps(value)


def _fetch_views(call: Invocation) -> dict[str, SettingsView]:
    """Return the settings of each node that responds."""
    return call.cluster.send_to_all(routes.SETTINGS()).received


def get_setting(
    call: Invocation,
    key: Annotated[
        str,
        typer.Argument(
            metavar="[KEY]",
            help="A setting, or a table such as redis (default: all).",
            autocompletion=_complete_key,
        ),
    ] = "",
) -> None:
    """Show the settings that the nodes use, and where each value comes from.

    A value that was set for the cluster takes precedence over a node's file, and the file over the
    default. If nodes differ, a setting has one row for each value.
    """
    keys = [known for known in KIND_BY_KEY if key in ("", known, known.partition(".")[0])]
    if not keys:
        require_known_key(key)
    views = _fetch_views(call)
    rows = [row for known in keys for row in _rows_of_setting(known, views)]
    table = AutoFitTable(("setting", "value", "source", "change"), optional_columns=("change",))
    notes = [SETTING_DESCRIPTIONS[key]] if keys == [key] else []
    if key in RANGES_BY_KEY:
        notes.append(f"Working range: {RANGES_BY_KEY[key].working}.")
    for row in rows:
        name, value, nodes = row["key"], _format_value(row["value"]), format_list(row["nodes"])
        table.add_row(name, value, row["source"], row["kind"])
        if row["problem"]:
            notes.append(f"{name} is not applied on {nodes}: {row['problem']}.")
        elif row["wanted"] != row["value"]:
            wanted = _format_value(row["wanted"])
            notes.append(f"{name} becomes {wanted} on {nodes} after `stele restart --all`.")
        elif len(row["nodes"]) < len(views):
            notes.append(f"{name} is {value} ({row['source']}) on {nodes}.")
    if unchecked := [node.id for node in call.cluster.nodes if node.id not in views]:
        notes.append(f"Not checked: {format_list(unchecked)}, which reported no settings.")
    parts: list[Printable] = [table, *(["", *notes] if notes else [])]
    call.print_final_result({"settings": rows, "unchecked": unchecked}, *parts)


def _rows_of_setting(key: str, views: Mapping[str, SettingsView]) -> list[dict[str, Any]]:
    """Group the nodes by what they report about a setting."""
    rows: dict[str, dict[str, Any]] = {}
    for name, view in views.items():
        if setting := view.settings.get(key):
            row = {"key": key, **msgspec.structs.asdict(setting), "nodes": []}
            rows.setdefault(repr(setting), row)["nodes"].append(name)
    return list(rows.values())


def set_setting(
    call: Invocation,
    key: KeyArgument,
    value: Annotated[
        str,
        typer.Argument(
            metavar="VALUE", help="The new value. Separate the items of a list with commas."
        ),
    ],
    wait: Annotated[
        bool, typer.Option(help="For replication.copies: wait until the data has been copied.")
    ] = True,
    force: Annotated[
        bool, typer.Option("--force", help="Accept a value outside the setting's working range.")
    ] = False,
) -> None:
    """Change a setting for the whole cluster, while it runs.

    Nodes that are down or join later get the value from their peers. Exits with code 1 if a node
    responds but has not applied the value. For example:

    stele config set documents.content_bytes_max 100000
    """
    parsed = parse_value(key, value)
    if key != COPIES_KEY:
        _check_range(key, parsed, force=force)
        _change(call, key, SettingsChange({key: parsed}), f"{key} = {_format_value(parsed)}")
        return
    if type(parsed) is not int:
        raise UsageError(f"{key} must be a number such as 3, not {_format_value(parsed):.80}.")
    is_pinned = any(view.settings[key].source == "pinned" for view in _fetch_views(call).values())
    if not accept_restored_copies(call.cluster, call, parsed) and is_pinned:
        raise UsageError(pinned_key_message(key))
    layouts = raise_replication_factor(call.cluster, call, parsed, wait=wait)
    call.print_final_result({"key": key, "regions": layouts})


def _check_range(key: str, value: object, *, force: bool) -> None:
    """Raise UsageError for a value beyond its limits, or an unusual one without ``force``."""
    require_overridable(key)
    if problem := describe_range_problem(key, value, only_limits=True):
        raise UsageError(f"{problem}. Nothing was changed.")
    if not force and (problem := describe_range_problem(key, value)):
        raise UsageError(
            f"{problem}. Nothing was changed. Check the unit, which is part of the name. To set "
            "the value anyway, pass --force."
        )


def unset_setting(call: Invocation, key: KeyArgument) -> None:
    """Remove the cluster's value of a setting, so that each node uses its file again."""
    _change(call, key, SettingsChange(unset=[key]), f"The file's value of {key}")


def _change(call: Invocation, key: str, change: SettingsChange, subject: str) -> None:
    require_overridable(key)
    outcome, nodes = apply_change(call.cluster, change, call.report), call.cluster.nodes
    lines = list(_describe_outcome(key, subject, outcome, len(nodes)))
    if key in LOAD_BALANCER_KEYS:
        lines.append(
            "If you run your own load balancer, update it with the output of `stele edge config`."
        )
    is_confirmed = not outcome.failed and len(outcome.unreachable) < len(nodes)
    call.print_final_result(
        {"key": key, **outcome._asdict()}, *lines, exit_code=0 if is_confirmed else EXIT_DEGRADED
    )


def _describe_outcome(
    key: str, subject: str, outcome: ChangeOutcome, node_count: int
) -> Iterator[str]:
    def name(nodes: Sequence[str]) -> str:
        is_all = len(nodes) == node_count > 1
        return f"all {format_count(node_count, 'node')}" if is_all else format_list(nodes)

    if outcome.applied:
        yield f"{subject} is in effect on {name(outcome.applied)}."
    if outcome.awaiting_restart:
        yield (
            f"{subject} takes effect on {name(outcome.awaiting_restart)} after a restart: run "
            "`stele restart --all`."
        )
    for reason in dict.fromkeys(outcome.failed.values()):
        nodes = [node for node, own in outcome.failed.items() if own == reason]
        yield f"{subject} is not in effect on {name(nodes)}: {reason}."
    if outcome.failed:
        yield f"The change stays stored. Check it with `stele config get {key}`."
    if outcome.unreachable:
        yield (
            f"Not checked: {name(outcome.unreachable)} did not respond. A node gets the change "
            "when it connects to its peers."
        )
