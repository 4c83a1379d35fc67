"""Who may import whom, who may touch the outside world, and what the collector need not see."""

import ast
import enum
import importlib
import pkgutil
import sys
import typing
from functools import cache
from pathlib import Path, PurePath
from types import NoneType, UnionType

import msgspec
import pytest

import cluster
import docservice
import kvnode
import scripts

ROOT = Path(__file__).parents[2]
PACKAGES = ("kvnode", "docservice", "cluster")

#: Lowest first. A module may import what stands in its own line or above. Entry points stand under
#: everything: they alone read the files that ``cluster`` has written.
LAYERS = """
    kvnode.errors kvnode.log kvnode.topology
    kvnode.security kvnode.views
    kvnode
    kvnode.rpc
    kvnode.storage
    kvnode.replica
    kvnode.coordinator
    kvnode.services
    kvnode.node
    kvnode.admin
    kvnode.admin.console
    kvnode.client kvnode.process
    docservice
    cluster cluster.edge
    cluster.config
    cluster.local
    cluster.hosts cluster.loading
    cluster.backup
    cluster.commands
"""
ORDER = {name: at for at, names in enumerate(LAYERS.split("\n")) for name in names.split()}

#: What the simulation has its own of: clock, randomness, disk, network, processes. ``cluster`` is
#: no part of it, nor is the client, which runs in other programs.
WORLD = """
    os random resource secrets signal socket subprocess threading time uuid uvloop
"""
ADAPTERS = """
    kvnode.system kvnode.log kvnode.process kvnode.capacity kvnode.storage kvnode.replica.takeback
    kvnode.rpc.transport kvnode.security.listener docservice.standin
    docservice.client cluster
"""
#: Decisions: values in, values out. They wait for nothing and open nothing.
PURE = """
    kvnode.record kvnode.codec kvnode.topology kvnode.views kvnode.tracing
    kvnode.security.identity kvnode.security.tokens kvnode.capacity.capacity kvnode.rpc.frames
    kvnode.storage.rows kvnode.storage.keys kvnode.replica.hashtree kvnode.replica.lifecycle
    kvnode.replica.hints kvnode.replica.outbox kvnode.replica.quarantine kvnode.replica.records
    kvnode.replica.access kvnode.coordinator.quorum kvnode.coordinator.placement
    kvnode.clocks kvnode.coordinator.timestamps
    kvnode.services.budget docservice.session docservice.documents cluster.sizing cluster.edge
"""
#: Whoever runs one of these tests has parsed the whole source.
pytestmark = pytest.mark.xdist_group("the source")
WAITING = {"asyncio", "aiohttp", "http", "io", "pathlib", "select", "ssl", "tempfile"}


@pytest.fixture(scope="module")
def modules():
    """Syntax trees by name. They are too many objects to keep: each collection would visit them."""
    return {
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): ast.parse(
            path.read_text()
        )
        for package in PACKAGES
        for path in sorted((ROOT / package).rglob("*.py"))
    }


def within(module, names):
    return any(f"{module}.".startswith(f"{name}.") for name in names)


@pytest.fixture(scope="module")
def imports(modules):
    found = []
    for module, tree in modules.items():
        for_types = [
            inner
            for node in tree.body
            if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
            for inner in node.body
        ]
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                found += [(module, alias.name) for alias in node.names]
            elif isinstance(node, ast.ImportFrom) and node not in for_types:
                whole = {f"{node.module}.{one.name}" for one in node.names} & modules.keys()
                found += [(module, one) for one in whole or {node.module}]
    return found


def test_no_import_points_down(imports):
    """What stands higher knows nothing of what is built on it."""

    @cache
    def place(module):
        if module.endswith("__main__"):
            return len(ORDER)
        return ORDER[max((one for one in ORDER if within(module, [one])), key=len)]

    ours = [(a, b) for a, b in imports if within(b, PACKAGES) and b not in PACKAGES]
    assert [(a, b) for a, b in ours if a not in PACKAGES and place(b) > place(a)] == []


def test_only_adapters_ask_the_world(imports):
    """The simulation has its own clock, disk and network: nobody may go around them."""
    asking = [(a, b) for a, b in imports if within(b, WORLD.split()) and not a.endswith("__main__")]
    assert [(a, b) for a, b in asking if not within(a, ADAPTERS.split())] == []
    waiting = [(a, b) for a, b in imports if within(a, PURE.split()) and within(b, WAITING)]
    assert waiting == []


def test_the_client_needs_nothing_of_the_server(imports):
    """Whoever uses it must not have to install a storage engine."""
    used = {b.split(".")[0] for a, b in imports if within(a, ["docservice.client"])}
    assert used - sys.stdlib_module_names == {"aiohttp", "msgspec", "docservice"}
    assert all(
        within(b, ["docservice.client"])
        for a, b in imports
        if within(a, ["docservice.client"]) and within(b, PACKAGES)
    )


def test_the_http_server_knows_no_documents_and_the_service_no_http(imports):
    """So a second protocol gets authentication, quotas, events and batching from the service."""
    server = ["docservice.http.server"]
    used = {b for a, b in imports if within(a, server) and not within(b, server)}
    assert not [name for name in used if within(name, ["docservice", "kvnode.store"])]
    entry_points = [
        "docservice.process",
        "docservice.standin",
        "docservice.__main__",
    ]
    service = [
        (a, b) for a, b in imports if within(a, ["docservice"]) and not within(a, entry_points)
    ]
    for protocol in (["docservice.http"], ["docservice.redis"]):
        assert [(a, b) for a, b in service if within(b, protocol) and not within(a, protocol)] == []


def test_a_seed_plays_the_same_history_each_time(modules):
    """Nodes share an interpreter, so no module has state. Sets have another order each time."""
    empty = {"[]", "{}", "set()", "dict()", "list()", "deque()"}
    wrong = []
    for module, tree in modules.items():
        for node in ast.walk(tree):
            loops = [node] if isinstance(node, ast.For) else getattr(node, "generators", [])
            over = [one.iter for one in loops]
            is_set = any(
                isinstance(one, ast.Set | ast.SetComp)
                or (isinstance(one, ast.Call) and ast.unparse(one.func) in {"set", "frozenset"})
                for one in over
            )
            shared = isinstance(node, ast.Assign | ast.AnnAssign) and node in tree.body
            if is_set or isinstance(node, ast.Global):
                wrong.append(f"{module}:{getattr(node, 'lineno', 0)}")
            elif shared and node.value is not None and ast.unparse(node.value) in empty:
                wrong.append(f"{module}:{node.lineno}")
    assert wrong == []


_LEAVES = (bytes, int, str, float, bool, NoneType, enum.Enum, PurePath)


def unseen_structs():
    for package in (cluster, docservice, kvnode, scripts):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if module.name.endswith("__main__"):
                continue
            for one in vars(importlib.import_module(module.name)).values():
                if not (isinstance(one, type) and issubclass(one, msgspec.Struct)):
                    continue
                if one.__module__ == module.name and one.__struct_config__.gc is False:
                    yield one


def is_plain(hint):
    hint = getattr(hint, "__supertype__", hint)
    arguments = [one for one in typing.get_args(hint) if one is not Ellipsis]
    origin = typing.get_origin(hint)
    if origin is typing.Annotated:
        return is_plain(arguments[0])
    if origin is typing.Literal:
        return True
    if origin in (UnionType, typing.Union, tuple):
        return all(map(is_plain, arguments))
    if origin is not None or not isinstance(hint, type):
        return False
    if issubclass(hint, msgspec.Struct):
        return hint.__struct_config__.gc is False
    if issubclass(hint, tuple):
        return all(map(is_plain, typing.get_type_hints(hint).values()))
    return issubclass(hint, _LEAVES)


def test_what_the_collector_does_not_see_is_plain():
    """One held a future, that its failure, that a traceback, and that the struct: for ever."""
    hints = {one: typing.get_type_hints(one, include_extras=True) for one in unseen_structs()}
    assert hints
    fields = [(one, name) for one in hints for name in one.__struct_fields__]
    assert [(one, name) for one, name in fields if not is_plain(hints[one][name])] == []
