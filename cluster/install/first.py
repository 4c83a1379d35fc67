"""``stele install`` on a first host, which runs ``stele serve``, its backup and two timers."""

import os
import textwrap
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cluster.admin.cluster import Cluster
from cluster.backup.locations import is_url
from cluster.backup.restore.refusals import has_several_nodes
from cluster.backup.same_disk import require_other_disk
from cluster.deployment.host_file import HostFile
from cluster.deployment.operator_file import CA_KEY_FILE
from cluster.deployment.paths import (
    PROXY_VARIABLES,
    S3_FILE,
    SERVICE_FILE,
    TOKENS_DIRECTORY,
    UNITS_DIRECTORY,
    format_variables,
    list_s3_variables,
    read_variables,
)
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError, UsageError
from cluster.hosts import renewed_tokens
from cluster.install import changes, checks, service, units
from cluster.install.changes import Change
from cluster.install.users import acting_as_owner_of, service_can_access
from cluster.local.credentials import authority_file
from cluster.serving import key_move
from kvnode.config.commands import quote_path
from kvnode.runtime.paths import exists
from kvnode.topology.settings import host_and_port
from kvnode.views.formatting import format_list
from kvnode.views.nodes import AWAITING_FOLLOWER_REASON


class Once(NamedTuple):
    """The options that act once, and are not kept in the host file."""

    names: list[str]
    key_file: Path | None
    ca_key_file: Path | None
    advertise: str | None
    alone: bool
    take_over: bool
    allows_same_disk: bool
    #: Whether the operator has chosen to listen only on loopback.
    is_loopback: bool = False

    @property
    def is_restore(self) -> bool:
        return any((self.key_file, self.ca_key_file, self.advertise, self.alone))


class FirstHost:
    """The installation of ``served``, on a host that was installed as ``old``."""

    def __init__(self, program: Path, served: HostFile, old: HostFile | None, once: Once) -> None:
        self._program, self._served, self._old, self._once = program, served, old, once
        assert served.directory is not None
        self.cluster = served.directory
        self._issued: list[Path] = []
        self.earlier_unit = units.serve_unit_text(str(program), old or served)

    @property
    def restored_directory(self) -> Path | None:
        backup = self._served.backup
        return Path(backup) if backup and self._once.key_file and not is_url(backup) else None

    def plan(self) -> Iterator[Change]:
        """Run the checks, and yield the changes. Raises CommandError."""
        served, old, once = self._served, self._old, self._once
        if served.backup is None and (once.is_restore or once.take_over or once.allows_same_disk):
            raise UsageError("this host has no backup. Pass --backup TARGET.")
        if served.backup is None and served.interval_s:
            raise UsageError("--interval works only with --backup. Add it, or omit --interval.")
        own = checks.read_own_settings(self.cluster)
        is_started = old is not None and service.is_started()
        checks.check_node(served, own, is_started=is_started)
        is_new = own is None or old is None or once.is_restore
        # An upgrade needs no target, which may be down.
        checks_target = is_new or bool(old and old.backup != served.backup)
        if served.backup and is_url(served.backup):
            yield from _s3_credentials(with_proxy=checks_target)
        yield from changes.service_directory(self.cluster)
        if served.backup and checks_target:
            manifest = checks.check_backup(served, own, once.key_file, once.ca_key_file)
            if once.alone and manifest and has_several_nodes(manifest):
                self._require_address()
            if not (manifest or once.allows_same_disk):
                require_other_disk(served.backup, ClusterDirectory(self.cluster))
            if own and old and old.backup not in (None, served.backup):
                self._require_take_over(old, is_moved_copy=manifest is not None)
            if not is_url(served.backup):
                path = Path(served.backup)
                if manifest:
                    empty = None if own else ClusterDirectory(self.cluster)
                    yield from changes.restored_backup(path, empty, alone=once.alone)
                elif not service_can_access(path, os.W_OK):
                    yield from changes.service_directory(path)
        if is_new or once.allows_same_disk or (old and old.config != served.config):
            summary = f"{'restore' if once.key_file else 'prepare'} {self.cluster}"
            yield Change(summary, partial(self._prepare, is_started=is_started))
        yield from self._start()

    def _require_address(self) -> None:
        """The backup has no certificate, so it does not show the names that applications use."""
        if not (self._once.names or self._once.is_loopback):
            raise UsageError(
                "the restored node would listen only on 127.0.0.1. Add --name with the host name "
                "or address by which applications reach it, or add --no-public."
            )

    def _require_take_over(self, old: HostFile, *, is_moved_copy: bool) -> None:
        if not (is_moved_copy or self._once.take_over):
            raise UsageError(
                f"this host's backup is {old.backup}. To replace it with a new one in "
                f"{self._served.backup}, add --take-over."
            )

    def _prepare(self, *, is_started: bool) -> None:
        once = self._once
        words = ["serve", str(self.cluster), "--prepare-only", *self._served.serve_options()]
        words += [f"--advertise={once.advertise}"] * bool(once.advertise)
        words += ["--alone"] * once.alone + ["--allow-same-disk"] * once.allows_same_disk
        files = {"--backup-key": once.key_file, "--ca-key": once.ca_key_file}
        keys = {option: file for option, file in files.items() if file}
        if is_started:
            changes.run("systemctl", "stop", SERVICE_FILE.name)
        try:
            service.run_as_service(self._program, words, keys)
        except CommandError:
            if is_started:
                changes.run("systemctl", "start", SERVICE_FILE.name)
            raise

    def _start(self) -> Iterator[Change]:
        timers = units.timer_units(str(self._program), self.cluster, self._served.backup)
        yield from changes.directory(TOKENS_DIRECTORY)
        assert self._served.keys is not None
        yield from changes.service_directory(self._served.keys)
        for name, text in (timers | units.drop_ins(self._served)).items():
            yield from changes.directory((UNITS_DIRECTORY / name).parent)
            yield from changes.file(UNITS_DIRECTORY / name, text)
        start = service.Start()
        yield from start.with_unit(
            self._served, units.serve_unit_text(str(self._program), self._served)
        )

        def wait_until_ready() -> None:
            nodes = [service.served_node(self.cluster)]

            def probe() -> str:
                reason = service.unready_reason(nodes)
                # The node waits for its old backup until the step that unfollows it.
                return "" if self._once.take_over and AWAITING_FOLLOWER_REASON in reason else reason

            start.wait_until("the node is ready", probe)

        def wait_until_backed_up() -> None:
            node = service.served_node(self.cluster)
            start.wait_until("the backup is up to date", partial(start.backup_lag, node))

        names = [name for name in timers if name.endswith(".timer")]
        yield changes.command("systemctl", "enable", "--now", *names)
        yield Change("wait until the node is ready", wait_until_ready)
        if self._once.names:
            yield self._stele("renew", *(f"--name={name}" for name in self._once.names))
        if self._once.ca_key_file:
            # Without the old CA, the old host may be a thief's, who could have altered the records.
            yield Change(
                f"issue the lost host's tokens into {TOKENS_DIRECTORY}", self._issue_tokens
            )
        if self._once.take_over:
            yield self._stele("backup", "--unfollow")
        if self._served.backup:
            yield Change("wait until the backup is up to date", wait_until_backed_up)
        yield Change(f"check that the keys are in {self._served.keys}", self._require_moved_keys)

    def _issue_tokens(self) -> None:
        cluster = Cluster(ClusterDirectory(self.cluster))
        self._issued = renewed_tokens.issue_missing(cluster, TOKENS_DIRECTORY)

    def _require_moved_keys(self) -> None:
        with acting_as_owner_of(self.cluster):
            unmoved = key_move.list_unmoved(ClusterDirectory(self.cluster))
        if unmoved:
            raise CommandError(
                f"the node serves, but has not moved {format_list([*map(str, unmoved)])} off the "
                "data's disk. `journalctl -u stele` shows why. Fix that, and install again."
            )

    def _stele(self, *words: str) -> Change:
        run = partial(
            service.run_as_service, self._program, [*words, f"--cluster={self.cluster}"], {}
        )
        return Change(f"run stele {' '.join(words)}", run)

    def result(self) -> dict[str, object]:
        var, node = ClusterDirectory(self.cluster), service.served_node(self.cluster)
        host = next((name for name in self._once.names if "*" not in name), node.host)
        saved = [var.recovery_key_file] if self._served.backup else []
        return {
            "url": f"https://{host_and_port(host, node.http_port)}",
            "backup": self._served.backup,
            "ca": str(authority_file(var)),
            "files_to_save": [*map(str, saved), str(var.credentials.root / CA_KEY_FILE)],
            "files_to_delete": [*map(str, self._given_keys())],
        }

    def _given_keys(self) -> list[Path]:
        """Return the operator's copies of the keys, which are not the service's own files."""
        given = filter(None, (self._once.key_file, self._once.ca_key_file))
        own = [*filter(None, (self.cluster.resolve(), self._served.keys))]
        return [file for file in given if not any(map(file.resolve().is_relative_to, own))]

    def describe(self) -> str:
        result, var = self.result(), ClusterDirectory(self.cluster)
        if self._served.backup is None:
            return f"Stele is ready at {result['url']}, but has no backup. Add --backup TARGET."
        text = textwrap.dedent(f"""\
            Stele is ready at {result["url"]}, and backed up.

            Save these files off this host, and apart from the backup:

              {var.recovery_key_file}
                  without it, nobody can restore the backup
              {var.credentials.root / CA_KEY_FILE}
                  keeps tokens and certificates valid after the loss of this host

            An application needs {result["ca"]} and a token.
            A timer renews each token in {TOKENS_DIRECTORY}:

              stele token new NAME --tenant NAME --file {TOKENS_DIRECTORY}/NAME""")
        if self._issued:
            text += (
                "\n\nThe old tokens stay valid, and the timer renews these files again. Only root "
                "can\nread them, so give their applications access:\n"
            )
            text += "".join(f"\n  {quote_path(file)}" for file in self._issued)
        elif self._once.ca_key_file:
            text += (
                "\n\nThe old tokens stay valid, but the timer renews only those in its directory."
                "\n`stele token list` shows their names."
            )
        if given := [*map(quote_path, self._given_keys())]:
            text += (
                "\n\nThis host no longer needs the keys that you gave it. Unless these are your "
                f"only\ncopies, delete them:\n\n  rm {' '.join(given)}"
            )
        return text


def _s3_credentials(*, with_proxy: bool) -> Iterator[Change]:
    """Give this process the credentials and the proxy that the service will have, and no others.

    Args:
        with_proxy: Whether the target is checked. Otherwise the shell's proxy may not reach it.
    """
    given = {name: os.environ.pop(name) for name in list_s3_variables()}
    given = {name: value for name, value in given.items() if with_proxy or name.startswith("AWS_")}
    if exists(S3_FILE):
        saved = read_variables(S3_FILE)
        for name in (
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_ENDPOINT_URL",
            *PROXY_VARIABLES,
        ):
            if given.get(name) not in (None, saved.get(name)):
                raise UsageError(
                    f"{name} differs from its value in {S3_FILE}, which the service uses. Edit "
                    "that file, or unset the variable."
                )
        given = saved
    elif "AWS_SESSION_TOKEN" in given:
        raise UsageError(
            "the credentials with AWS_SESSION_TOKEN will expire. Use a permanent key, or unset the "
            "AWS_* variables to use the machine's role."
        )
    elif given:
        yield from changes.directory(S3_FILE.parent)
        yield changes.secret_file(S3_FILE, format_variables(given))
    # The service cannot read root's ~/.aws.
    os.environ.update(dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"), os.devnull))
    os.environ.update(given)
