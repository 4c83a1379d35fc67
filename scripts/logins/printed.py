"""Extracts the recipes from the manual, so that a measurement runs them as they are printed.

The manual has no recipes for asyncio. They are those of the blocking client, with ``await``.
"""

import ast
import re
from functools import cache
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

_DOCS: Final = Path(__file__).parents[2] / "docs"
_PYTHON_PAGES: Final = ("secrets.md", "personal-data.md")
#: All of TypeScript that the manual's recipes use.
_TYPES: Final = re.compile(r"(?<=\w)\??: (?:string|unknown)(?:\[\])?(?=[,)])| as const")


def python_recipes(client: ModuleType, store: object, *, is_async: bool) -> dict[str, Any]:
    """Return the recipes by name, for a ``store`` of the package ``client``."""
    recipes = {"stele": client, "store": store}
    exec(_compiled(is_async=is_async), recipes)  # noqa: S102 (the manual is part of this tree)
    return recipes


def javascript_recipes() -> str:
    """Return a module whose default export takes a client and its errors' class."""
    [code] = [block for block in _blocks("clients.md", "ts") if "function logIn" in block]
    # The example's own calls follow its last function.
    lines = _TYPES.sub("", code.rpartition("\n}\n")[0]).splitlines()
    imports = [line for line in lines if line.startswith("import ") and "node:" in line]
    rest = [line for line in lines if not line.startswith(("import ", "const store = "))]
    names = ", ".join(re.findall(r"^async function (\w+)", code, re.MULTILINE))
    head = "export default (store, SteleError) => {"
    return "\n".join([*imports, head, *rest, "}", f"return {{ {names} }};", "};"])


def _blocks(page: str, language: str) -> list[str]:
    text = (_DOCS / page).read_text("utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


@cache
def _compiled(*, is_async: bool) -> CodeType:
    tree = ast.parse("".join(block for page in _PYTHON_PAGES for block in _blocks(page, "python")))
    tree.body = [*filter(_is_definition, tree.body)]
    if is_async:
        names = {node.name for node in tree.body if isinstance(node, ast.FunctionDef)}
        tree = ast.fix_missing_locations(_Awaiting(names).visit(tree))
    return compile(tree, "the manual", "exec")


def _is_definition(node: ast.stmt) -> bool:
    """Whether a statement is an import, a function or a constant, and not an example's call."""
    if isinstance(node, ast.Assign):
        return ast.unparse(node.targets[0]).isupper()
    is_import = isinstance(node, ast.Import | ast.ImportFrom)
    return isinstance(node, ast.FunctionDef) or (is_import and ast.unparse(node) != "import stele")


class _Awaiting(ast.NodeTransformer):
    """Turns functions into coroutines, which await each other and the methods of ``store``."""

    def __init__(self, functions: set[str]) -> None:
        self._functions = functions

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.AST:
        return ast.AsyncFunctionDef(**dict(ast.iter_fields(self.generic_visit(node))))

    def visit_Call(self, node: ast.Call) -> ast.AST:
        name = ast.unparse(node.func)
        self.generic_visit(node)
        is_awaited = name in self._functions or re.fullmatch(r"store\.[\w.]+", name)
        return ast.Await(node) if is_awaited else node
