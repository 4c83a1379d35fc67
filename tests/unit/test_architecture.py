"""Enforces the import rules, the isolation of IO, safe structs without GC, and the test layout."""

import ast
import enum
import graphlib
import importlib
import pkgutil
import re
import sys
import typing
from functools import cache
from importlib.util import resolve_name
from pathlib import Path, PurePath
from types import NoneType, UnionType

import msgspec
import pytest

import cluster
import docservice
import kvnode
import scripts
from kvnode.capacity.capacity import MemoryReservation
from tests.support.project import ROOT

PACKAGES = ("kvnode", "docservice", "cluster")

#: The layers, lowest first. A module may import from its own line and from earlier lines. Entry
#: points (``__main__``) are above all layers.
LAYERS = """
    cluster.audit
    kvnode.errors kvnode.native kvnode.runtime kvnode.topology
    kvnode.security kvnode.views
    kvnode.model
    kvnode
    kvnode.rpc
    kvnode.storage
    kvnode.config
    kvnode.state
    kvnode.replica
    kvnode.coordinator
    kvnode.services
    kvnode.node
    kvnode.admin
    kvnode.admin.console
    kvnode.client kvnode.process
    docservice docservice.client docservice.http.server
    docservice.authentication docservice.quotas
    docservice.sessions
    docservice.operations
    docservice.service
    docservice.http.wire
    docservice.http.handlers
    docservice.http.pages docservice.http.openapi
    docservice.http.endpoints
    docservice.http docservice.redis
    docservice.standin
    docservice.process docservice.access_logging docservice.stele
    cluster
    cluster.edge
    cluster.access_search
    cluster.deployment
    cluster.directory
    cluster.keys
    cluster.admin
    cluster.secure
    cluster.local
    cluster.hosts
    cluster.loading
    cluster.backup
    cluster.backup.storage
    cluster.backup.locations
    cluster.backup.same_disk
    cluster.backup.format
    cluster.backup.nodes
    cluster.backup.writer
    cluster.backup.restore
    cluster.runners
    cluster.serving
    cluster.install
    cluster.erasure
    cluster.recovery
    cluster.commands
"""
ORDER = {name: at for at, names in enumerate(LAYERS.split("\n")) for name in names.split()}

#: The modules that the simulation replaces: clock, randomness, disk, network and processes. Only
#: ADAPTERS may import them. ``cluster`` and the client are never simulated.
WORLD = """
    os random resource secrets signal socket subprocess threading time uuid uvloop
"""
ADAPTERS = """
    kvnode.runtime.system kvnode.process kvnode.capacity kvnode.storage
    kvnode.replica.old_databases kvnode.rpc.transport kvnode.security.listener
    docservice.standin.server kvnode.config kvnode.runtime.coredumps kvnode.runtime.streams
    kvnode.runtime.signals docservice.client docservice.standin.command cluster
    kvnode.runtime.appending kvnode.runtime.log_file kvnode.runtime.memory_files
    kvnode.runtime.children kvnode.follower_process kvnode.renewal
"""
#: Pure logic, which must not import any module in IO_MODULES.
PURE = """
    kvnode.model kvnode.topology kvnode.views kvnode.tracing
    kvnode.security.identity kvnode.security.tokens kvnode.capacity.capacity kvnode.rpc.frames
    kvnode.storage.rows kvnode.storage.keys kvnode.replica.hashtree kvnode.replica.lifecycle
    kvnode.replica.hints kvnode.replica.outbox kvnode.replica.quarantine kvnode.replica.records
    kvnode.replica.leaf_store kvnode.state.registry kvnode.state.registry_kinds
    kvnode.replica.merging
    kvnode.coordinator.quorum kvnode.coordinator.placement kvnode.coordinator.take_tally
    kvnode.clocks kvnode.coordinator.clock_checks
    kvnode.services.removal.cutoff kvnode.services.removal.document_plan
    kvnode.services.background_throttle docservice.sessions.session docservice.operations.documents
    cluster.sizing docservice.operations.creates docservice.operations.reads
    docservice.operations.deletes docservice.operations.takes docservice.operations.tenant_check
    docservice.sessions.rules docservice.sessions.judge cluster.edge cluster.access_search.verdict
    cluster.access_search.evidence cluster.access_search.parsing cluster.access_search.selection
    cluster.backup.writer.verdict
"""
#: The code that may read a wall clock directly, as modules or as functions in them.
WALL_CLOCK_READERS = {
    "is the clock": "kvnode.clocks kvnode.runtime.system docservice.standin.control",
    "compares two clocks": """
        kvnode.services.membership.clocks kvnode.client._probe_clocks
        kvnode.services.membership.gossip._request kvnode.services.membership.gossip._handle_gossip
        kvnode.services.membership.gossip._handle_membership_hash
        kvnode.services.regions.watermark_tree._send_watermarks_directly
        kvnode.services.regions.watermark_tree._send_report
        kvnode.services.regions.watermark_tree._handle_report
        kvnode.coordinator.handlers._handle_watermark kvnode.admin.reports.report_backup_info
        cluster.backup.storage.s3._translate_errors
    """,
    "dates or checks certificates, which TLS judges by the wall clock": """
        cluster.secure.ca_key cluster.secure.files.create_operator_credentials
        cluster.hosts.rotation_status.credentials_findings
        kvnode.node.start docservice.__main__._serve_until_stopped
        cluster.commands.backup_warnings.warn_if_operator_file_expires
        docservice.__main__._health_checks kvnode.renewal.keep_renewing
        kvnode.admin.health.findings_by_check kvnode.admin.reports.report_status
    """,
    "is a host's time, which the cluster's limits": "cluster.backup.writer.running.now_ms",
    "is the operator's time, as in --since 1h": "cluster.commands.times._host_now_ms",
    "logs, reports, or labels a file": """
        cluster.commands.prometheus.show_backup_age
        cluster.commands.tables.format_log_event cluster.local.supervisor._warning_log_line
        cluster.loading.sending._may_have_expired cluster.loading.sending._verify_read_back
        cluster.backup.storage.backends._upload cluster.local.balancer.write_reloadable_config
        kvnode.storage.directory._truncate_or_replace kvnode.storage.__main__
    """,
}
#: The attributes that tell how a cluster is run, and the names that do.
QUESTIONS = """
    is_remote has_grown is_service supervisor is_in_foreground is_controlled_by_root
    helm_release _helm_release
"""
KINDS = """
    own_helm_release ThisMachine OtherHosts FirstOfSeveralHosts OfHosts OfFirstHost OfChart
    Background Terminal Systemd Remote Grown
"""
#: The modules that may ask, besides those that define the answers.
ASKING = {
    "the runners": """
        runners.choice runners.background runners.served runners.rolling
        deployment.systemd deployment.advice
    """,
    "the start's decision": "serving.start serving.backup serving.host",
}
ANSWERING = (
    "deployment.host_file deployment.sites deployment.remedies deployment.chart runners.remote"
)
COMMAND_LINES_MAX = 70
#: The files in ``tests/unit`` that test no single module or folder.
CROSS_CUTTING_TESTS = """
    kvnode/test_large_records.py kvnode/test_memory_limit.py kvnode/test_unsupported_records.py
    kvnode/test_expiry.py
    test_architecture.py test_manual.py test_parsers.py test_plurals.py test_warnings.py
"""
#: Run in one worker, so that the source is parsed only once.
pytestmark = pytest.mark.xdist_group("the source")
IO_MODULES = {"asyncio", "aiohttp", "http", "io", "pathlib", "select", "ssl", "tempfile"}


def parse(root, packages):
    """Return the syntax tree of each module in the packages, by module name."""
    paths = [path for package in packages for path in sorted((root / package).rglob("*.py"))]
    names = [".".join(path.relative_to(root).with_suffix("").parts) for path in paths]
    return {
        name.removesuffix(".__init__"): ast.parse(path.read_text())
        for name, path in zip(names, paths, strict=True)
    }


@pytest.fixture(scope="module")
def modules():
    """Not cached for the session: every garbage collection would have to visit the trees."""
    return parse(ROOT, PACKAGES)


def within(module, names):
    return any(f"{module}.".startswith(f"{name}.") for name in names)


def imports_in(modules):
    """Return (importer, imported) pairs, including type-only imports and those in functions."""
    found = []
    parents = {module.rpartition(".")[0] for module in modules}
    for module, tree in modules.items():
        package = module if module in parents else module.rpartition(".")[0]
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                found += [(module, alias.name) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                source = resolve_name("." * node.level + (node.module or ""), package)
                names = [f"{source}.{alias.name}" for alias in node.names]
                found += [(module, name if name in modules else source) for name in names]
    return list(dict.fromkeys(found))


@pytest.fixture(scope="module")
def imports(modules):
    return imports_in(modules)


def find_cycle(imports):
    """Return the modules of one import cycle, or an empty list."""
    graph = graphlib.TopologicalSorter()
    for importer, imported in imports:
        graph.add(importer, imported)
    try:
        graph.prepare()
    except graphlib.CycleError as error:
        return error.args[1][::-1]
    return []


@pytest.mark.slow
def test_there_are_no_import_cycles(modules):
    tools = parse(ROOT, ["scripts"]) | parse(ROOT / "deploy" / "helm", ["stele_chart"])
    assert {"scripts", "stele_chart"} <= tools.keys()
    assert find_cycle(imports_in(modules | tools)) == []


@pytest.mark.parametrize(
    "source",
    [
        "import app.first",
        "from app import first",
        "from .first import First",
        "from . import first",
        "from app import constant, first",
        "if TYPE_CHECKING:\n    from app.first import First",
        "def late():\n    from app.first import First",
    ],
)
def test_cycle_detection_sees_every_kind_of_import(source):
    sources = {"app": "", "app.first": "from app.second import Second", "app.second": source}
    modules = {name: ast.parse(text) for name, text in sources.items()}
    assert set(find_cycle(imports_in(modules))) == {"app.first", "app.second"}


def test_no_module_imports_a_higher_layer(imports):
    @cache
    def layer(module):
        if module.endswith("__main__"):
            return len(ORDER)
        return ORDER[max((item for item in ORDER if within(module, [item])), key=len)]

    ours = [(a, b) for a, b in imports if within(b, PACKAGES) and b not in PACKAGES]
    assert [(a, b) for a, b in ours if a not in PACKAGES and layer(b) > layer(a)] == []


def test_each_folder_of_the_command_has_one_place_in_the_order(imports):
    """The layers would let a single module jump the order, and with it two folders form a cycle."""
    folders = {f"cluster.{path.parent.name}" for path in ROOT.glob("cluster/*/__init__.py")}
    assert len({ORDER[folder] for folder in folders}) == len(folders)
    ours = [
        tuple(".".join(name.split(".")[:2]) for name in pair)
        for pair in imports
        if all(name.startswith("cluster.") for name in pair)
    ]
    assert find_cycle([(a, b) for a, b in ours if a != b]) == []


def modules_that_ask(modules):
    names, attributes = {*KINDS.split()}, {*QUESTIONS.split(), *KINDS.split()}

    def asks(node):
        if isinstance(node, ast.Attribute):
            return node.attr in attributes
        return isinstance(node, ast.Name) and node.id in names

    return {
        module.removeprefix("cluster.")
        for module, tree in modules.items()
        if within(module, ["cluster"]) and any(map(asks, ast.walk(tree)))
    }


def test_only_the_runners_and_the_start_ask_how_a_cluster_is_run(modules):
    """Give ``Runner``, ``Site`` or ``Remedies`` a method, so that each way of running gets it."""
    assert modules_that_ask(modules) == {*" ".join((*ASKING.values(), ANSWERING)).split()}


@pytest.mark.parametrize(
    "source", ["var.site.is_remote", "isinstance(runner, Systemd)", "own_helm_release()"]
)
def test_question_about_the_way_of_running_is_found(source):
    assert modules_that_ask({"cluster.commands.new": ast.parse(source)}) == {"commands.new"}


def test_only_the_migration_parses_a_unit(modules, imports):
    """The installer uses it to adopt a unit, and the store for a host that has no file yet."""
    users = {a for a, b in imports if b == "cluster.deployment.migration"}
    assert users == {"cluster.deployment.host_store", "cluster.install.checks"}
    naming = {
        module
        for module, tree in modules.items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Constant) and "ExecStart" in str(node.value)
    }
    assert naming == {"cluster.deployment.migration", "cluster.install.units"}


def test_no_function_of_a_command_is_long(modules):
    """A command parses and prints. Its options count too, so declare long ones above it."""
    assert [
        f"{module}.{node.name}"
        for module, tree in modules.items()
        if within(module, ["cluster.commands"])
        for node in ast.walk(tree)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and node.end_lineno - node.lineno >= COMMAND_LINES_MAX
    ] == []


def test_nodes_and_document_services_do_not_import_the_cli(imports):
    """This holds for their entry points too, which the layers do not restrict."""
    command = ["cluster"]
    assert [(a, b) for a, b in imports if within(b, command) and not within(a, command)] == []


def test_no_error_of_a_disk_counts_as_a_missing_file(modules):
    """These methods of ``Path`` return False for every error. ``kvnode.runtime.paths`` raises."""
    # These read the user's input or an optional part, and report an error when they open it.
    exempt = ["cluster.loading", "cluster.commands.load", "cluster.commands.put", "kvnode.native"]
    exempt += ["docservice.client"]
    # ``os.DirEntry`` raises, and ``commands.exists`` is Redis's command.
    others = ("os.path", "entry", "commands")
    assert [
        f"{module}:{node.lineno}"
        for module, tree in modules.items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute)
        and node.attr in ("exists", "is_file", "is_dir")
        and ast.unparse(node.value) not in others
        and not within(module, exempt)
    ] == []


def test_no_error_of_a_disk_hides_a_link_a_mount_or_a_listed_file(modules):
    """These hide errors too. ``kvnode.runtime.paths`` has replacements."""
    hiding = ("lexists", "is_symlink", "is_mount", "glob", "rglob", "iglob")
    # These report the error later, read /proc, or only choose a message.
    exempt = ["cluster.loading", "cluster.audit", "cluster.secure.key_sources"]
    exempt += ["cluster.local.healthcheck", "cluster.local.owner"]
    assert [
        f"{module}:{node.lineno}"
        for module, tree in modules.items()
        for node in ast.walk(tree)
        if not within(module, exempt)
        and (
            (isinstance(node, ast.Attribute) and node.attr in hiding)
            or (isinstance(node, ast.Call) and is_walk_without_error_handler(node))
        )
    ] == []


def is_walk_without_error_handler(call):
    is_walk = isinstance(call.func, ast.Attribute) and call.func.attr in ("walk", "fwalk")
    return is_walk and not {"onerror", "on_error"} & {keyword.arg for keyword in call.keywords}


def test_the_auditor_shares_no_code_with_the_engine(imports):
    auditor = ["cluster.audit"]
    used = {b.split(".")[0] for a, b in imports if within(a, auditor) and not within(b, auditor)}
    assert used - sys.stdlib_module_names == {"crc32c", "cryptography"}


def test_only_adapters_perform_io(imports):
    """No code may bypass the simulation's clock, disk and network."""
    impure = [(a, b) for a, b in imports if within(b, WORLD.split()) and not a.endswith("__main__")]
    assert [(a, b) for a, b in impure if not within(a, ADAPTERS.split())] == []
    blocking = [(a, b) for a, b in imports if within(a, PURE.split()) and within(b, IO_MODULES)]
    assert blocking == []


def test_the_client_imports_no_server_code(imports):
    """Users of the client must not have to install a storage engine."""
    used = {b.split(".")[0] for a, b in imports if within(a, ["docservice.client"])}
    assert used - sys.stdlib_module_names == {"msgspec", "docservice"}
    assert all(
        within(b, ["docservice.client"])
        for a, b in imports
        if within(a, ["docservice.client"]) and within(b, PACKAGES)
    )


def test_http_server_and_document_service_logic_do_not_import_each_other(imports):
    """So a second protocol gets authentication, quotas, events and batching from the service."""
    server = ["docservice.http.server"]
    used = {b for a, b in imports if within(a, server) and not within(b, server)}
    assert not [name for name in used if within(name, ["docservice", "kvnode.store"])]
    entry_points = [
        "docservice.process",
        "docservice.standin.server",
        "docservice.standin.control",
        "docservice.__main__",
    ]
    service = [
        (a, b) for a, b in imports if within(a, ["docservice"]) and not within(a, entry_points)
    ]
    for protocol in (["docservice.http"], ["docservice.redis"]):
        assert [(a, b) for a, b in service if within(b, protocol) and not within(a, protocol)] == []


def test_only_the_target_writes_a_manifest_or_deletes_a_file_of_a_backup(modules):
    changes = {"write_manifest", "remove_unused_layer_files"}
    callers = {
        module
        for module, tree in modules.items()
        if within(module, ["cluster"])
        for node in ast.walk(tree)
        if isinstance(getattr(node, "ctx", None), ast.Load)
        and (getattr(node, "id", None) in changes or getattr(node, "attr", None) in changes)
    }
    assert callers == {"cluster.backup.writer.target"}


def test_no_handler_repeats_a_step_of_the_pipeline(modules):
    steps = {"parse_timeout_ms", "parse_session", "require_json_accepted"}

    def steps_in(package):
        return steps & {
            getattr(node, field, None)
            for module, tree in modules.items()
            if within(module, [package])
            for node in ast.walk(tree)
            for field in ("name", "attr")
        }

    assert steps_in("docservice.http.api") == steps
    assert steps_in("docservice.http.handlers") == set()


def test_adapters_for_keys_reach_documents_only_through_the_key_service(modules, imports):
    """So the rules for keys, and the choice of quorums, exist once for HTTP and Redis."""
    adapters = ["docservice.http.handlers.objects", "docservice.redis"]
    quorums = ["docservice.consistency", "kvnode.store"]
    assert [(a, b) for a, b in imports if within(a, adapters) and within(b, quorums)] == []
    bypasses = [
        f"{module}:{node.lineno}"
        for module, tree in modules.items()
        if within(module, adapters)
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute)
        and (node.attr == "document_service" or ast.unparse(node).endswith("service.documents"))
    ]
    assert bypasses == []


@pytest.mark.slow
def test_only_the_codec_knows_record_versions(modules):
    """A new version then changes the codec, and no request path."""
    version = re.compile(r"(?i)(?:^|_)v\d+(?:_|$)|^k?V\d|kVersionAt")
    other_versions = re.compile("CGROUP|^aes_v8_")
    code = {
        module: [
            name
            for node in ast.walk(tree)
            for field in ("id", "attr", "name")
            if isinstance(name := getattr(node, field, None), str)
        ]
        for module, tree in modules.items()
    }
    native = Path(kvnode.__file__).with_name("native")
    for path in (*native.glob("*.cc"), *native.glob("*.h")):
        code[path.name] = re.findall(r"\w+", path.read_text())
    knowing = {
        module
        for module, names in code.items()
        if any(version.search(name) and not other_versions.search(name) for name in names)
    }
    assert knowing == {"kvnode.model.codec", "codec.h"}


@pytest.mark.slow
def test_no_module_has_global_state_or_iterates_over_a_set(modules):
    """Simulated nodes share an interpreter, and set order would make seeds irreproducible."""
    empty = {"[]", "{}", "set()", "dict()", "list()", "deque()"}
    wrong = []
    for module, tree in modules.items():
        for node in ast.walk(tree):
            loops = [node] if isinstance(node, ast.For) else getattr(node, "generators", [])
            over = [item.iter for item in loops]
            is_set = any(
                isinstance(item, ast.Set | ast.SetComp)
                or (isinstance(item, ast.Call) and ast.unparse(item.func) in {"set", "frozenset"})
                for item in over
            )
            shared = isinstance(node, ast.Assign | ast.AnnAssign) and node in tree.body
            if is_set or isinstance(node, ast.Global):
                wrong.append(f"{module}:{getattr(node, 'lineno', 0)}")
            elif shared and node.value is not None and ast.unparse(node.value) in empty:
                wrong.append(f"{module}:{node.lineno}")
    assert wrong == []


_LEAVES = (bytes, int, str, float, bool, NoneType, enum.Enum, PurePath)


def structs_without_gc():
    for package in (cluster, docservice, kvnode, scripts):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if module.name.endswith("__main__"):
                continue
            for item in vars(importlib.import_module(module.name)).values():
                if not (isinstance(item, type) and issubclass(item, msgspec.Struct)):
                    continue
                if item.__module__ == module.name and item.__struct_config__.gc is False:
                    yield item


def is_plain(hint):
    hint = getattr(hint, "__supertype__", hint)
    arguments = [item for item in typing.get_args(hint) if item is not Ellipsis]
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
    # A reservation refers only to the process's ``Capacity``, which outlives every request.
    return issubclass(hint, (*_LEAVES, MemoryReservation))


def test_structs_exempt_from_garbage_collection_cannot_form_reference_cycles():
    """Regression: a struct leaked through its future, the exception and the traceback."""
    hints = {
        item: typing.get_type_hints(item, include_extras=True) for item in structs_without_gc()
    }
    assert hints
    fields = [(item, name) for item in hints for name in item.__struct_fields__]
    assert [(item, name) for item, name in fields if not is_plain(hints[item][name])] == []


def is_test_file(module):
    return re.fullmatch(r"tests\.(.+\.)?(test_\w+|conftest)", module) is not None


def imports_of_test_files(modules):
    return [(a, b) for a, b in imports_in(modules) if is_test_file(b)]


@pytest.mark.slow
def test_nothing_imports_a_test_file():
    """Move a shared helper to a support module, and a shared fixture to a ``conftest.py``."""
    modules = parse(ROOT, ["tests", "scripts"])
    assert __name__ in modules
    assert imports_of_test_files(modules) == []


@pytest.mark.parametrize(
    "source",
    [
        "import tests.unit.test_first",
        "from tests.unit import test_first",
        "from tests.unit.test_first import helper",
        "from .test_first import *",
        "from tests.unit.conftest import helper",
        "def late():\n    from . import test_first",
    ],
)
def test_every_kind_of_import_of_a_test_file_is_detected(source):
    sources = {"tests.unit.test_first": "", "tests.unit.test_second": source}
    assert imports_of_test_files({name: ast.parse(text) for name, text in sources.items()})


def test_only_ablations_run_the_tests_of_other_files():
    users = {
        path.parent.relative_to(ROOT).as_posix()
        for folder in ("tests", "scripts")
        for path in (ROOT / folder).rglob("*.py")
        if re.search(r"\bcollect_tests\(", path.read_text())
    }
    assert users == {"tests/simulation/ablations"}


def mirrors_the_source(path):
    """Whether a path in ``tests/unit`` is named after a module, or after the module's folder.

    A folder that is not in the source mirrors one in ``tests``, such as the simulator's.
    """
    is_product = path.parts[0] in (*PACKAGES, "scripts")
    folder = (ROOT if is_product else ROOT / "tests") / path.parent
    modules = [file.stem.strip("_") for file in folder.glob("*.py")]
    names = [f"test_{name}_" for name in (folder.name, *modules)]
    return folder.is_dir() and f"{path.stem}_".startswith(tuple(names))


def test_unit_tests_mirror_the_source():
    """Name a file ``test_MODULE.py`` or ``test_MODULE_ASPECT.py``, in the module's folder."""
    unit = ROOT / "tests" / "unit"
    paths = [path.relative_to(unit) for path in unit.rglob("test_*.py")]
    others = {path.as_posix() for path in paths if not mirrors_the_source(path)}
    assert others == set(CROSS_CUTTING_TESTS.split())
    # Without a package, two files of the same name would be one module to pytest.
    folders = {folder for path in paths for folder in path.parents}
    assert [folder for folder in folders if not (unit / folder / "__init__.py").exists()] == []


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("kvnode/replica/test_hints.py", True),
        ("kvnode/replica/test_hints_on_a_full_disk.py", True),
        ("docservice/client/test_client.py", True),
        ("simulation/test_loop.py", True),
        ("test_hints.py", False),
        ("kvnode/model/test_hints.py", False),
        ("kvnode/replica/test_hintsets.py", False),
        ("kvnode/hints/test_hints.py", False),
    ],
)
def test_misplaced_unit_tests_are_detected(path, expected):
    assert mirrors_the_source(PurePath(path)) is expected


_WALL_CLOCK_CALLS = re.compile(
    # A response's field of that name is a peer's reading.
    r"(?!response\.|outcome\.).*\.wall_ms"
    r"|time\.(time|time_ns|CLOCK_REALTIME)|.*date(time)?\.(now|utcnow|today)"
)


def wall_clock_reads(modules):
    """Return the innermost function, or else the module, of each direct read of a wall clock."""

    def reads(node, module, place):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            place = f"{module}.{node.name}"
        if isinstance(node, ast.Attribute) and _WALL_CLOCK_CALLS.fullmatch(ast.unparse(node)):
            yield place
        if isinstance(node, ast.ImportFrom):
            names = [f"{node.module}.{alias.name}" for alias in node.names]
            yield from [place] * any(map(_WALL_CLOCK_CALLS.fullmatch, names))
        for child in ast.iter_child_nodes(node):
            yield from reads(child, module, place)

    return {place for module, tree in modules.items() for place in reads(tree, module, module)}


@pytest.mark.slow
def test_no_decision_reads_the_wall_clock(modules):
    allowed = " ".join(WALL_CLOCK_READERS.values()).split()
    found = wall_clock_reads(modules)
    assert sorted(place for place in found if not within(place, allowed)) == [], "use Clock.now_ms"
    assert [name for name in allowed if not any(within(place, [name]) for place in found)] == []


@pytest.mark.parametrize(
    "source",
    [
        "def expired(node): return node.clock.wall_ms() > 1",
        "def expired(clock): read = clock.wall_ms",
        "def expired(): return time.time() > 1",
        "def expired(): return datetime.datetime.now(UTC)",
        "def expired():\n from time import time_ns",
    ],
)
def test_direct_read_of_the_wall_clock_is_found(source):
    assert wall_clock_reads({"kvnode.new": ast.parse(source)}) == {"kvnode.new.expired"}


def test_native_core_reads_the_wall_clock_only_to_pace_compactions():
    calls = re.compile(r"system_clock|CLOCK_REALTIME|gettimeofday|NowMicros|\btime\(")
    sources = [*(ROOT / "kvnode/native").glob("*.cc"), *(ROOT / "kvnode/native").glob("*.h")]
    found = [(path.name, call) for path in sources for call in calls.findall(path.read_text())]
    assert found == [("env.cc", "NowMicros")]
