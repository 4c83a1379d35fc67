"""``stele install`` on a host that runs a node file."""

import os
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path

from cluster.admin import api
from cluster.deployment.paths import DATA_DIRECTORY, SERVICE_FILE, SERVICE_USER
from cluster.directory import ClusterDirectory, has_database
from cluster.errors import UsageError
from cluster.install import changes, service, units
from cluster.install.changes import Change
from cluster.install.users import acting_as_owner_of
from cluster.local.processes import check_ports_free
from cluster.local.supervisor import read_node_file
from kvnode.config.key_list import credential_source, key_list_path
from kvnode.config.ports import node_ports
from kvnode.runtime.paths import exists, files_like
from kvnode.security.authority import issued_at_s
from kvnode.security.contexts import client_context
from kvnode.views.formatting import format_list


class JoinedHost:
    """The installation of the node file ``given`` as ``file``, or the upgrade of its service."""

    def __init__(self, program: Path, file: Path, given: Path | None) -> None:
        self._program, self._given, self._is_ready = program, given, False
        self._new_key_lists: list[Path] = []
        #: It will do for `stele status` and `stele doctor`. Others then ask for an operator's file.
        self.cluster = file
        with nullcontext() if given else acting_as_owner_of(file.parent):
            self._settings, self._bundle = read_node_file(given or file)
            self._host = units.describe_joined(file)
            self._unit = units.nodes_unit_text(str(program), self._host, given)
        self.earlier_unit = self._unit
        self._names = [own.name for own in self._bundle.credentials]
        listening = {own.name: own.listen for own in self._bundle.credentials}
        context = client_context(self._bundle.authority, allow_expired=True)
        self._nodes = [
            api.with_tls_context(
                api.copy_node_settings(node, host=listening[node.id] or node.host), context
            )
            for node in self._settings.node
            if node.id in listening
        ]

    def plan(self) -> Iterator[Change]:
        """Run the checks, and yield the changes. Raises CommandError."""
        if self._given and self._replaces_installed_file(self._given):
            yield from changes.directory(self.cluster.parent)
            yield changes.secret_file(self.cluster, self._given.read_text(encoding="utf-8"))
        was_ready = False
        if exists(SERVICE_FILE) and service.is_started():
            was_ready = service.is_ready(self._nodes)
        else:
            check_ports_free(node_ports(self._nodes), f"install {self._names[0]} on its own host")
        yield from self._key_lists()
        start = service.Start()
        yield from start.with_unit(self._host, self._unit)

        def probe() -> str:
            reason = service.unready_reason(self._nodes)
            self._is_ready = not reason
            # A new node is ready only once it is admitted, which waits for all new hosts.
            return reason if was_ready else ""

        goal = f"the node {'is ready' if was_ready else 'responds'}"
        yield Change(f"wait until {goal}", partial(start.wait_until, goal, probe))

    def _replaces_installed_file(self, given: Path) -> bool:
        """A repeated command must not undo a renewal. Raises UsageError for another node's file."""
        with acting_as_owner_of(DATA_DIRECTORY):
            is_served = ClusterDirectory(DATA_DIRECTORY).has_cluster()
            databases = [
                path.name for path in files_like(DATA_DIRECTORY, "*") if has_database(path)
            ]
        if is_served or not {*databases} <= {*self._names}:
            raise self._other_node_error(given)
        with acting_as_owner_of(self.cluster.parent):
            # Root owns the file until the service's first start, which also creates the database.
            if not (databases and os.access(self.cluster, os.R_OK, effective_ids=True)):
                return True
            settings, bundle = read_node_file(self.cluster)
        if settings.cluster_id != self._settings.cluster_id:
            raise self._other_node_error(given)
        old, new = (issued_at_s(b.credentials[0].certificate) for b in (bundle, self._bundle))
        return new > old

    def _other_node_error(self, given: Path) -> UsageError:
        return UsageError(
            f"{DATA_DIRECTORY} has the data of another node than that of {given}. Install the "
            "file on its own host, or stop the service and empty that directory."
        )

    def _key_lists(self) -> Iterator[Change]:
        """Create the node keys that the file names. Existing data needs its existing list."""
        fresh = (name for name in self._names if not exists(DATA_DIRECTORY / name))
        paths = {key_list_path(self._settings.storage, self.cluster, name) for name in fresh}
        for path in sorted(filter(None, paths)):
            source = credential_source(path)
            target = source or Path(os.path.normpath(path))
            if not exists(target):
                yield from changes.directory(target.parent, 0o700 if source else 0o755)
                self._new_key_lists.append(target)
                yield changes.command(str(self._program), "node-keys", "create", str(target))
            if source is None:
                yield changes.command("chown", "--no-dereference", f"{SERVICE_USER}:", str(target))

    def result(self) -> dict[str, object]:
        saved = [*map(str, self._new_key_lists)]
        return {"nodes": self._names, "ready": self._is_ready, "files_to_save": saved}

    def describe(self) -> str:
        state = (
            "and is ready."
            if self._is_ready
            else "but is not ready yet. A new host waits for its peers to\nadmit it. Check "
            "it with `stele status`."
        )
        lines = [f"This host runs {format_list(self._names)}, {state}"]
        lines += [
            f"Keep a copy of {path}, which decrypts its data." for path in self._new_key_lists
        ]
        if self._given and self._given.resolve() != self.cluster.resolve():
            lines.append(
                f"Delete {self._given} from this host, because it has the cluster's secret."
            )
        return "\n".join(lines)
