"""The commands in all advice exist, and fit each way of running a cluster.

``tests/cluster/test_advice.py`` runs some of them.
"""

import re
import shlex
from pathlib import Path

import pytest
from typer.main import get_command

from cluster.__main__ import build_app
from kvnode.config.commands import LocalCommandRewriter, console_command_rewriter
from kvnode.topology.settings import NodeSettings
from kvnode.views.catalog import FINDING_TYPES_BY_CODE
from kvnode.views.findings import describe_finding, group_findings, make_finding
from kvnode.views.formatting import LISTED_NAMES_MAX
from kvnode.views.pasting import (
    COMMANDS_WITHOUT_CLUSTER,
    RemoteCommandRewriter,
    rewrite_commands_for_cluster,
)
from kvnode.views.rejections import ADVICE_BY_REJECTION
from tests.prometheus.deployed import alerts
from tests.support.findings import EXAMPLE_VALUES, EXAMPLE_VALUES_BY_KIND

NODES = [
    NodeSettings(
        id=f"{region}{number}",
        region=region,
        zone="z",
        host=f"{region}{number}.example",
        http_port=1,
        rpc_port=2,
        ops_port=3,
    )
    for region in "ab"
    for number in range(1, LISTED_NAMES_MAX + 2)
]
LOCAL_STYLES = {
    "local": LocalCommandRewriter(Path("my var"), "stele"),
    "local console": console_command_rewriter(Path("/my var"), False, NODES),
    "secure console": console_command_rewriter(Path("/my var/cluster.credentials"), True, NODES),
}
HOST_STYLES = {
    "hosts": RemoteCommandRewriter("stele", "prod", NODES),
    "hosts' console": console_command_rewriter(Path("/etc/stele"), True, NODES),
}
#: The findings that need the nodes' processes or files on the command's machine.
ONLY_LOCAL = {
    *("hangs", "edge-idle", "edge-skips", "edge-settings", "removed", "no-database"),
    *("no-databases", "recoverable", "aside"),
}
#: The findings, or their kinds, that a local cluster never has.
ONLY_HOSTS = {"returned", "one-host", "moved", ("rotation-missed", ""), "swallowed"}
#: Only the doctor of a host that `stele install` has set up reports these.
ONLY_INSTALLED = {"check-failed", ("token-expiring", "token-file"), ("token-expired", "token-file")}
#: These fail unless the nodes run on the command's machine.
LOCAL_COMMANDS = {"up", "down", "clean", "start", "stop"}
VALUE_BY_PLACEHOLDER = {"PHASE": "start", "NUMBER": "1"}


@pytest.fixture(scope="module")
def app():
    return get_command(build_app())


def parse(app, arguments):
    """Parse the arguments of ``stele`` without running anything. Returns (command, options)."""
    command, context, names = app, None, []
    while hasattr(command, "commands"):
        name = next((word for word in arguments if word in command.commands), None)
        if name is None:
            assert command.invoke_without_command, f"no subcommand in {arguments}"
            break
        at = arguments.index(name)
        context = command.make_context("stele", [*arguments[: at + 1]], parent=context)
        command, arguments = command.commands[name], arguments[at + 1 :]
        names.append(name)
    return " ".join(names), command.make_context("stele", [*arguments], parent=context).params


def commands_in(advice):
    """Return the words of each command in backquotes."""
    lines = [line for text in advice.split("`")[1::2] for line in text.split("; ")]
    return [[VALUE_BY_PLACEHOLDER.get(word, word) for word in shlex.split(line)] for line in lines]


def all_advice(style, skipped):
    """Yield the advice of each finding, for one node and merged for many, and of each rejection."""
    for code, entry in FINDING_TYPES_BY_CODE.items():
        for kind in ["", *entry.advice_by_kind]:
            if (skipped | ONLY_INSTALLED) & {code, (code, kind)}:
                continue
            values = EXAMPLE_VALUES | {"kind": kind} | EXAMPLE_VALUES_BY_KIND.get(kind, {})
            findings = [
                make_finding(code, node.id, **values | {"host": node.host, "log": f"{node.id}.log"})
                for node in NODES[: LISTED_NAMES_MAX + 1]
            ]
            for finding in (findings[0], *group_findings(findings)):
                yield describe_finding(finding, style).advice
    for advice in ADVICE_BY_REJECTION.values():
        yield rewrite_commands_for_cluster(advice, style)


def test_every_finding_can_be_described_with_the_example_values():
    """A template that lacks a value is taken for that of a newer release."""
    for code in FINDING_TYPES_BY_CODE:
        message = describe_finding(make_finding(code, "a1", **EXAMPLE_VALUES))
        assert "newer release of stele" not in f"{message.symptom} {message.advice}", code


@pytest.mark.parametrize("way", [*LOCAL_STYLES, *HOST_STYLES])
def test_all_advice_fits_the_way_in_which_the_cluster_runs(app, way):
    is_local = way in LOCAL_STYLES
    style = (LOCAL_STYLES | HOST_STYLES)[way]
    for advice in all_advice(style, ONLY_HOSTS if is_local else ONLY_LOCAL):
        for program, *arguments in commands_in(advice):
            assert not any(word.endswith(",") for word in arguments), advice
            if Path(program).name != "stele":
                assert program in ({"tail"} if is_local else {"ssh", "scp", "ping"}), advice
                assert program != "ssh" or re.fullmatch(r"root@\w+\.example", arguments[0]), advice
                continue
            name, options = parse(app, arguments)
            assert is_local or name not in LOCAL_COMMANDS, advice
            if "var" in options:
                assert Path(options["var"]).name in ("my var", "prod", "DIR", "NEW"), advice


def test_commands_in_alerts_exist(app):
    for text in alerts().values():
        (advice,) = re.findall(r'(?m)^ +do: "(.*)"$', text)
        for program, *arguments in commands_in(re.sub(r"\{\{.*?\}\}", "a1", advice)):
            if program == "stele":
                assert parse(app, arguments)[0], advice


def test_cluster_option_is_added_only_to_commands_that_have_it(app):
    def leaves(command, *names):
        if not hasattr(command, "commands"):
            yield " ".join(names), command
        for name, subcommand in getattr(command, "commands", {}).items():
            yield from leaves(subcommand, *names, name)

    without = [
        name
        for name, command in leaves(app)
        if not any("--cluster" in parameter.opts for parameter in command.params)
    ]
    assert sorted(without) == sorted(COMMANDS_WITHOUT_CLUSTER)


def test_command_that_names_a_cluster_gets_only_the_path_of_the_program():
    for style in (
        LocalCommandRewriter(Path("other"), "bin/stele"),
        RemoteCommandRewriter("bin/stele", "other", NODES),
    ):
        assert style.rewrite_command("stele stop a2 --var y") == "`bin/stele stop a2 --var y`"


def test_default_directory_is_named_if_the_environment_selects_another(monkeypatch):
    monkeypatch.setenv("STELE_CLUSTER", "prod")
    style = LocalCommandRewriter(Path("var"), "stele")
    assert style.rewrite_command("stele stop a2") == "`stele stop a2 --cluster var`"
