"""Collects the ``stele`` commands that the source suggests, and parses them as ``stele`` does."""

import ast
import re
import shlex
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from typing import NamedTuple

from typer.main import get_command

from cluster.__main__ import build_app
from tests.support.project import ROOT

#: Code in docstrings has two backquotes.
_QUOTED_PATTERN = re.compile(r"(?<!`)`(stele [^`]+)`(?!`)")
#: What an expression in a command stands for, unless that is a constant or a node's id.
_VALUES_BY_EXPRESSION = {
    "verb": ["start", "stop", "stop --kill", "restart --at-once"],
    "step": ["start", "finish"],
    "first_value(v['phase'])": ["start", "finish"],
    "call.lasting_options": ["", " --service host:1"],
    "self.lasting_options": ["", " --service host:1"],
    "word": ["verify", "new-key"],
    "arguments[0]": ["new-key", "recovery-key"],
    "first_value(v['keys'])": ["gossip.interval_s"],
    "key": ["gossip.interval_s"],
    "token_arguments(use)": ["shop --allow create,read --tenant shop --days 30"],
}
#: These start like a command, but are computed or are none.
_REPLACEMENTS = {
    "stele {first_value(v['arguments'])}": ["stele --cluster DIR renew"],
    "stele rotate {step}{_repeat_option": ["stele rotate start --service host:1"],
    "stele {version(": [],
    "stele COMMAND --help": [],
    "stele {words[0]}": [],
    "stele --cluster FILE ...": [],
}


class Suggestion(NamedTuple):
    command: str
    place: str
    #: Help texts are printed as they are, whatever the cluster.
    is_help: bool


def collect_suggestions() -> list[Suggestion]:
    """Return each command in a message, a help text or an alert, with examples filled in."""
    found = []
    for folder in ("cluster", "docservice", "kvnode", "deploy/helm/stele_chart"):
        for file in sorted((ROOT / folder).rglob("*.py")):
            if "stele " in (source := file.read_text(encoding="utf-8")):
                path = file.relative_to(ROOT)
                module = ".".join(path.with_suffix("").parts)
                found += [
                    Suggestion(command, f"{path}:{line}", is_help)
                    for line, template, is_help in _templates(ast.parse(source))
                    for command in _fill(template, module)
                ]
    rules = (ROOT / "deploy/prometheus/rules.yml").read_text(encoding="utf-8")
    alerts = _QUOTED_PATTERN.findall(re.sub(r"\{\{.*?\}\}", "a1", rules))
    return found + [Suggestion(command, "rules.yml", False) for command in alerts]


def _templates(node: ast.AST, is_help: bool = False) -> Iterator[tuple[int, str, bool]]:
    """Yield the commands in all strings. Each expression is enclosed in the characters 1 and 2."""
    if isinstance(node, ast.JoinedStr | ast.Constant):
        parts = node.values if isinstance(node, ast.JoinedStr) else [node]
        text = "".join(
            str(part.value)
            if isinstance(part, ast.Constant)
            else f"\1{ast.unparse(part.value).replace('`', '')}\2"
            for part in parts
        )
        # A string that is only a command goes to a rewriter, or into a message.
        is_command = re.fullmatch(r"stele [^`\n]+", text) and not is_help
        for command in [text] if is_command else _QUOTED_PATTERN.findall(text):
            yield node.lineno, " ".join(command.split()), is_help
    # The strings within a string's expressions may have commands too.
    for child in ast.iter_child_nodes(node):
        if not (isinstance(node, ast.JoinedStr) and isinstance(child, ast.Constant)):
            is_option_help = isinstance(node, ast.keyword) and node.arg == "help"
            yield from _templates(child, is_option_help or isinstance(node, ast.Expr))


def _fill(template: str, module: str) -> list[str]:
    readable = template.replace("\1", "{").replace("\2", "}")
    for start, commands in _REPLACEMENTS.items():
        if readable.startswith(start):
            return commands
    if (found := re.search("\1(.*?)\2", template)) is None:
        return [template]
    values = _VALUES_BY_EXPRESSION.get(found[1], ["a1"])
    if re.fullmatch("[A-Z_]+", found[1]):
        values = [str(getattr(import_module(module), found[1]))]
    return [filled for v in values for filled in _fill(template.replace(found[0], v), module)]


@cache
def _application():
    return get_command(build_app())


def parse(arguments: list[str]) -> str:
    """Return the name of the command. Raises an error for any word that it would not accept.

    A message may name a command or an option without its values, so nothing is required.
    """
    command, names, context = _application(), [], None
    while True:
        context = command.context_class(command, parent=context, **command.context_settings)
        takes_value = {
            name for o in command.params if not getattr(o, "is_flag", True) for name in o.opts
        }
        complete = [*arguments, *["VALUE"] * bool(takes_value & {*arguments[-1:]})]
        _, rest, _ = command.make_parser(context).parse_args(complete)
        if not rest:
            return " ".join(names)
        assert rest[0] in getattr(command, "commands", ()), f"unknown word {rest[0]!r}"
        command, arguments = command.commands[rest[0]], rest[1:]
        names.append(rest[0])


def split(line: str) -> list[list[str]]:
    """Return the words of each command in a line of the shell, without its redirections."""
    return [shlex.split(re.sub(r" [<>] \S+", "", command)) for command in line.split("; ")]
