"""Generates the mutants of a Python module, and applies them in memory.

Each kind of mutation resembles a mistake that a reviewer could overlook. Mutants that a type
checker would reject are skipped, as far as function names reveal that. So is code that cannot
affect behaviour in a testable way: log lines, messages, assertions, annotations, ``__repr__``, size
estimates, large tuning constants, and ``<`` versus ``<=`` between times in seconds.

A mutant is applied by replacing the code objects of functions, so it affects all existing
references to them. Values that a module computed at import time do not change.
"""

import ast
import gc
import inspect
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from copy import copy
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple

Function = ast.FunctionDef | ast.AsyncFunctionDef
Node = ast.expr | ast.stmt

_OFF_BY_ONE: Final = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
_EXIT_STATEMENTS: Final = (ast.Return, ast.Raise, ast.Continue, ast.Break)
_SWAPPED_FUNCTIONS: Final = {
    "min": "max",
    "max": "min",
    "any": "all",
    "all": "any",
    "popleft": "pop",
}
_SWAPPED_INDEXES: Final = {"0": ("last for first", "-1"), "-1": ("first for last", "0")}
_LOG_METHODS: Final = {"debug", "info", "warning", "error", "exception"}
_SECONDS: Final = re.compile(r"_[sS]\b|\btime\(\)")
_LRU_CACHE_TYPE: Final = type(lru_cache(print))
#: Larger numbers are sizes and durations, for which an off-by-one does not matter.
_SMALL_NUMBER_MAX: Final = 3


class Mutation(NamedTuple):
    """A mutant: the node ``right`` of a module's syntax tree, and its replacement ``wrong``."""

    path: str
    kind: str
    tree: ast.Module
    right: Node
    wrong: Node

    def __str__(self) -> str:
        right, wrong = (ast.unparse(node).partition("\n")[0] for node in (self.right, self.wrong))
        return f"{self.path}:{self.right.lineno}: {self.kind}: `{right}` -> `{wrong}`"

    def compiled(self, root: Path) -> CodeType:
        """Compile the module with the mutation applied."""
        right = copy(self.right)
        _replace_node(self.right, self.wrong)
        try:
            return compile(self.tree, str(root / self.path), "exec", dont_inherit=True)
        finally:
            _replace_node(self.right, right)


def _replace_node(node: Node, other: Node) -> None:
    """Replace a syntax tree node in place, so that all references to it see the change."""
    node.__class__, node.__dict__ = other.__class__, ast.copy_location(copy(other), node).__dict__


class Functions:
    """An index of all imported functions and classes, which can swap the code of functions."""

    def __init__(self) -> None:
        self._caches: list[Any] = []
        self._by_location: dict[tuple[str, str, int], list[FunctionType]] = {}
        self._by_name: dict[str, list[Callable[..., Any]]] = {}
        # gc.get_objects omits frozen objects. The checks use type(), because isinstance would
        # trigger lazy objects such as Django's.
        gc.unfreeze()
        for obj in gc.get_objects():
            if type(obj) is FunctionType:
                self._by_location.setdefault(_code_location(obj.__code__), []).append(obj)
            if type(obj) is FunctionType or issubclass(type(obj), type):
                self._by_name.setdefault(obj.__name__, []).append(obj)
            if type(obj) is _LRU_CACHE_TYPE and obj.__module__.startswith(
                ("kvnode.", "docservice.", "cluster.")
            ):
                self._caches.append(obj)

    def replace_code(self, codes: Iterable[tuple[FunctionType, CodeType]]) -> None:
        """Replace the code of functions, and clear all caches that the old code filled."""
        for function, code in codes:
            function.__code__ = code
        for cache in self._caches:
            cache.cache_clear()

    def changed_in(self, changed: CodeType) -> Iterator[tuple[FunctionType, CodeType]]:
        """Yield each function whose code differs in a recompiled module, with its new code."""
        for code in changed.co_consts:
            if isinstance(code, CodeType):
                for function in self._by_location.get(_code_location(code), []):
                    old = function.__code__
                    # A function's code cannot be replaced if its free variables differ.
                    if code != old and code.co_freevars == old.co_freevars:
                        yield function, code
                yield from self.changed_in(code)

    def parameters(self, call: ast.Call, package: str) -> Iterator[Sequence[inspect.Parameter]]:
        """Yield the parameters of each function or class in a package that a call may refer to."""
        for obj in self._by_name.get(_name_of(call.func), ()):
            if str(obj.__module__).partition(".")[0] == package:
                # Some signatures are unavailable, for example that of a subclass of str.
                with suppress(ValueError):
                    found = [*inspect.signature(obj).parameters.values()]
                    yield found[bool(found) and found[0].name in {"self", "cls"} :]


def _code_location(code: CodeType) -> tuple[str, str, int]:
    return code.co_filename, code.co_qualname, code.co_firstlineno


def _name_of(function: ast.expr) -> str:
    return getattr(function, "attr", getattr(function, "id", ""))


def functions_of(
    scope: ast.Module | ast.ClassDef, prefix: str = ""
) -> Iterator[tuple[str, Function]]:
    """Yield a module's functions and methods with their qualified names, except nested ones."""
    for node in scope.body:
        if isinstance(node, Function):
            yield prefix + node.name, node
        elif isinstance(node, ast.ClassDef):
            yield from functions_of(node, f"{prefix}{node.name}.")


def mutations_in(path: str, source: bytes, functions: Functions) -> Iterator[Mutation]:
    """Yield every mutant of the functions in a module."""
    tree = ast.parse(source)
    for _, function in functions_of(tree):
        for node in (
            _mutable_nodes(function) if function.name not in {"__repr__", "__str__"} else ()
        ):
            found = _mutate_statement(node, function.name)
            if isinstance(node, ast.Call):
                signatures = [*functions.parameters(node, path.partition("/")[0])]
                found = _mutate_call(node, signatures)
            for kind, wrong in [*found, *_mutate_expression(node)]:
                yield Mutation(path, kind, tree, node, wrong)


def _mutable_nodes(function: Function) -> Iterator[Node]:
    """Yield the statements and expressions of a function that are worth mutating."""
    left: list[ast.AST] = [*function.body]
    while left:
        node = left.pop()
        match node:
            case ast.Assert() | ast.JoinedStr():
                continue
            case ast.Expr(ast.Call(ast.Attribute(attr=name))) if name in _LOG_METHODS:
                continue
            case ast.BinOp(ast.Constant(), ast.Mult(), ast.Call(ast.Name("len"))):
                # This is a size estimate.
                continue
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                left += node.body
            case ast.AnnAssign():
                left += [node.value] if node.value is not None else []
            case _:
                left += ast.iter_child_nodes(node)
        if isinstance(node, Node):
            yield node


def _copy_with(node: ast.AST, **fields: object) -> Any:  # noqa: ANN401 - of the node's own type
    changed = copy(node)
    vars(changed).update(fields)
    return changed


#: Pairs of a mutation's description and its replacement node.
_Mutations = Iterator[tuple[str, Node]]


def _mutate_statement(node: Node, function: str) -> _Mutations:
    match node:
        case ast.Expr(ast.Call() | ast.Await()) | ast.AugAssign() | ast.Delete():
            yield "a statement is left out", ast.Pass()
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript()]) if function != "__init__":
            yield "a statement is left out", ast.Pass()
        case ast.If(body=[*_, last], orelse=[]) if isinstance(last, _EXIT_STATEMENTS):
            yield "a special case is left out", ast.Pass()
        case ast.Continue() | ast.Break():
            other = ast.Break() if isinstance(node, ast.Continue) else ast.Continue()
            yield "break for continue", other


def _mutate_expression(node: Node) -> _Mutations:
    match node:
        case ast.Compare(left, ops, comparators):
            operands = [left, *comparators]
            for position, operator in enumerate(ops):
                wrong, both = _OFF_BY_ONE.get(type(operator)), operands[position : position + 2]
                if wrong and not all(_SECONDS.search(ast.unparse(side)) for side in both):
                    others = [*ops[:position], wrong(), *ops[position + 1 :]]
                    yield "a comparison is off by one", _copy_with(node, ops=others)
        case ast.BoolOp(operator, values):
            other = ast.Or() if isinstance(operator, ast.And) else ast.And()
            yield "and for or", _copy_with(node, op=other)
            for position in range(len(values)):
                rest = [*values[:position], *values[position + 1 :]]
                yield (
                    "a condition is left out",
                    _copy_with(node, values=rest) if rest[1:] else rest[0],
                )
        case ast.UnaryOp(ast.Not(), operand):
            yield "not is left out", operand
        case ast.Constant(int(number)) if type(number) is int and number <= _SMALL_NUMBER_MAX:
            yield "one too many", _copy_with(node, value=number + 1)
            if number:
                yield "one too few", _copy_with(node, value=number - 1)
        case ast.Subscript(slice=index) if end := _SWAPPED_INDEXES.get(ast.unparse(index)):
            yield end[0], _copy_with(node, slice=ast.parse(end[1], mode="eval").body)


def _mutate_call(node: ast.Call, signatures: Sequence[Sequence[inspect.Parameter]]) -> _Mutations:
    if other := _SWAPPED_FUNCTIONS.get(name := _name_of(node.func)):
        field = "attr" if isinstance(node.func, ast.Attribute) else "id"
        yield f"{other} for {name}", _copy_with(node, func=_copy_with(node.func, **{field: other}))
    for position, (before, after) in enumerate(pairwise(node.args)):
        kinds = [
            {parameter.annotation for parameter in parameters[position : position + 2]}
            for parameters in signatures
        ]
        same_type = all(len(group) == 1 and inspect.Parameter.empty not in group for group in kinds)
        if signatures and same_type and ast.unparse(before) != ast.unparse(after):
            swapped = [*node.args[:position], after, before, *node.args[position + 2 :]]
            yield "arguments are swapped", _copy_with(node, args=swapped)
    for keyword in node.keywords:
        optional = [
            {parameter.name for parameter in group if parameter.default is not parameter.empty}
            for group in signatures
        ]
        if signatures and all(keyword.arg in names for names in optional):
            others = [kept for kept in node.keywords if kept is not keyword]
            yield "an argument is left out", _copy_with(node, keywords=others)
