"""Only the listed commands keep any of root's rights. tests/cluster/test_root.py runs them all."""

import typer

from cluster.__main__ import build_app
from cluster.commands import options
from cluster.commands.options import Invocation, OutputFormat, with_shared_options
from cluster.commands.privileges import Privilege, needs, privilege_of

STAYING_ROOT = """
    put, erase, load, backup, restore, access-log, export, audit, node-keys retire,
    node-keys adopt, token new, token renew, edge config, prometheus targets, prometheus config
"""
CONTROLLING = "up, down, clean, start, stop, recover, replace, restart"


def commands_with(privilege, command, *path):
    if command.callback and privilege_of(command.callback) is privilege:
        yield " ".join(path)
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from commands_with(privilege, subcommand, *path, name)


def test_no_other_command_keeps_a_right_of_root():
    app = typer.main.get_command(build_app())
    expected = {Privilege.ROOT: STAYING_ROOT, Privilege.SERVICE_CONTROL: CONTROLLING}
    for privilege, names in expected.items():
        assert {*commands_with(privilege, app)} == {*map(str.strip, names.split(","))}


def test_the_declaration_decides_and_not_the_module(tmp_path, monkeypatch):
    events = []
    monkeypatch.setattr(options, "_become_owner", lambda *_: events.append("dropped root"))

    def command(_: Invocation):
        events.append("ran")

    command.__module__ = "cluster.commands.backup"
    with_shared_options(command)(var=tmp_path, output=OutputFormat.TABLE)
    with_shared_options(needs(Privilege.ROOT)(command))(var=tmp_path, output=OutputFormat.TABLE)
    assert events == ["dropped root", "ran", "ran"]
