"""Every option of every command is used, or the command is rejected before it runs."""

import pytest
from typer.core import TyperOption
from typer.main import get_command

from cluster.__main__ import build_app
from cluster.errors import UsageError
from tests.unit.test_commands import stele


def walk(command, path=()):
    yield path, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from walk(subcommand, (*path, name))


@pytest.fixture(scope="module")
def root():
    """The real parser, whose commands only return their arguments."""
    root = get_command(build_app())
    for _, command in walk(root):
        command.callback = dict
    return root


def parse(root, *words):
    return root.main([*words], "stele", standalone_mode=False)


def test_every_single_value_option_rejects_two_values(root):
    lines = []
    for path, command in walk(root):
        for option in command.params:
            if not isinstance(option, TyperOption) or option.multiple:
                continue
            lines += [(*path, option.opts[0], opposite) for opposite in option.secondary_opts]
            if not option.is_flag:
                lines += [(*path, option.opts[0], "1", alias, "2") for alias in option.opts]
            if "--cluster" in option.opts:
                lines.append(("--cluster=1", *path, "--cluster=2"))
    assert len(lines) > 300
    for words in lines:
        with pytest.raises(UsageError, match="takes one value"):
            parse(root, *words)


@pytest.mark.parametrize(
    ("line", "name", "value"),
    [
        ("erase --tenant a --tenant=a", "tenant", "a"),
        ("erase --key a --key b", "keys", "('a', 'b')"),
        ("rm --erase --erase --key --key", "key", "--key"),
        ("--cluster ./prod/ status --var prod", "var", "prod"),
        ("--cluster prod config get", "var", "prod"),
        ("--cluster prod layout", "var", "prod"),
        ("--cluster prod layout commit", "var", "prod"),
        ("layout --cluster prod commit", "var", "prod"),
        ("layout -o json plan", "output", "json"),
        ("--cluster prod config check a.toml", "file", "a.toml"),
        ("status", "var", "from-environment"),
        ("config set redis.port_offset -1722 -o json", "value", "-1722"),
        ("config set redis.port_offset -- -1722", "value", "-1722"),
    ],
)
def test_value_reaches_the_command(root, monkeypatch, line, name, value):
    monkeypatch.setenv("STELE_CLUSTER", "from-environment")
    assert str(parse(root, *line.split())[name]) == value


def test_unknown_option_is_not_taken_for_a_value(capsys):
    assert "No such option" in stele(capsys, "config", "set", "a.b", "--froce", exit_code=2)[1]
