"""What lets a process into its cluster: the cluster's secret and, if it is secure, credentials.

By the secret, 32 random bytes, a node proves in its hello that it belongs to the cluster. That of a
cluster on this host has a file of its own. Files that open a secure cluster are cluster files with
the credentials of whoever uses them.
A node's file is all that its host needs, and ``read_credentials`` gives its process what is in it.
An operator's file opens the nodes' operations listeners.
Two tables are added to those of the cluster file:

    [trust]          authority: the certificate of the cluster's authority
                     secret: the cluster's secret; in the files of nodes only
    [[credentials]]  kind, name, certificate, key, listen: for each node of the host, or for the
                     operator (``kvnode.security.authority.Credentials``)

Rules
-----
1. Only the owner may read any of these files. One that others may read is refused, because it may
   have been copied (``exposed`` knows the exceptions).
2. A file is replaced as a whole, so there is no moment without a valid one.
"""

import os
import re
import secrets
import shlex
import stat
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from cluster.config.clusterfile import render_cluster_file
from cluster.config.tomlfile import parsed, read_text
from cluster.config.topology import CREDENTIALS_TABLES, read_cluster_file
from cluster.errors import UsageError
from kvnode.security.identity import ANY_IPV4, Credentials, Redacted
from kvnode.security.listener import ANYWHERE
from kvnode.storage.disk import replace_file, write_synced
from kvnode.topology.settings import ClusterSettings, is_address

# Imported on demand: every command reads these files, and cryptography and structlog are slow to
# import.
if TYPE_CHECKING:
    from kvnode.log import Log
    from kvnode.security.certificates import Certificates

_TABLE_BEGINS: Final = re.compile(r"^(?=\[)", re.MULTILINE)
_HEADS: Final = {
    "node": "# Node file for {names}. Keep it secret: it grants access to all documents.\n",
    "service": "# Service file for {names}. Keep it secret: it grants access to all documents.\n",
    "operator": "# Operator file for {names}. Keep it secret: it controls the cluster.\n",
}


SECRET_BYTES: Final = 32


def exposed(path: Path, found: os.stat_result) -> str:
    """Return the mode and a fix if other users can access a secret file, or "" if they cannot.

    A file that root owns and nobody can write may be world-readable. Kubernetes, Docker and Podman
    mount secrets that way, and the container cannot change the mode.
    """
    is_fixed = bool(os.statvfs(path).f_flag & os.ST_RDONLY)
    is_mounted = found.st_uid == 0 and (is_fixed or not found.st_mode & 0o222)
    mode = stat.S_IMODE(found.st_mode)
    if not mode & (0o033 if is_mounted else 0o077):
        return ""
    remedy = "mount it with mode 0400" if is_fixed else f"run `chmod 600 {shlex.quote(str(path))}`"
    return f"(mode {mode:04o}); {remedy}"


class Identity(msgspec.Struct, frozen=True):
    """A cluster's id and secret. Both are random by default.

    Document ids depend on them: the id maps keys to documents, and the secret separates tenants.
    """

    cluster_id: str = msgspec.field(default_factory=partial(secrets.token_hex, 16))
    #: 64 hexadecimal digits.
    secret: str = msgspec.field(default_factory=partial(secrets.token_hex, SECRET_BYTES))


def create_secret(path: Path, secret: str = "") -> None:
    """Write the given secret, or a random one, to a new file."""
    write_synced(path, f"{secret or secrets.token_hex(SECRET_BYTES)}\n", private=True)


def read_secret(path: Path) -> bytes:
    """Read a secret file, which only its owner may be able to access. Raises UsageError."""
    try:
        with path.open("rb") as file:
            why = exposed(path, os.fstat(file.fileno()))
            text = file.read()
    except OSError as error:
        raise UsageError(
            f"{path}: cannot read the cluster secret ({error.strerror}). Restore the file that "
            "the cluster was created with."
        ) from error
    if why:
        raise UsageError(f"{path}: other users can read the cluster secret {why}.")
    return secret_of(text.decode("latin-1"), f"{path}: the cluster secret")


def secret_of(text: str, what: str) -> bytes:
    """Decode a hexadecimal secret. Raises UsageError, with ``what`` as the message's subject."""
    with suppress(ValueError):
        if len(secret := bytes.fromhex(text)) == SECRET_BYTES:
            return secret
    raise UsageError(
        f"{what} must be {2 * SECRET_BYTES} hexadecimal digits; restore the file that the cluster "
        "was created with."
    )


class Trust(Redacted, msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The secrets and certificates in a node file or an operator file."""

    #: The certificate of the cluster's CA, as PEM.
    authority: str
    #: One entry for each node of the host, or a single entry for the operator.
    credentials: tuple[Credentials, ...]
    #: 64 hexadecimal digits; empty in operator files.
    secret: str = ""

    @property
    def secret_bytes(self) -> bytes:
        return secret_of(self.secret, "trust.secret in a node file")

    def own(self, name: str | None) -> Credentials:
        """Return the credentials with this name, or the only ones if ``name`` is None."""
        found = [one for one in self.credentials if name in (None, one.name)]
        if len(found) != 1:
            known = ", ".join(one.name for one in self.credentials)
            wanted = f"There are none for {name}" if name else "Choose one with --node"
            raise UsageError(f"this file has credentials for {known}. {wanted}.")
        return found[0]


def read_trust(path: Path) -> Trust | None:
    """Return the credentials in a cluster file, or None if it has none."""
    return read_inside(path)[1]


def read_inside(path: Path) -> tuple[dict[str, object], Trust | None]:
    """Return a cluster file's unvalidated settings, and its credentials. Raises UsageError.

    The nodes are not parsed: a cluster may have a thousand nodes, and as many files to read.
    """
    raw = _without_nodes(path)
    raw.pop("node", None)
    table, credentials = (raw.pop(one, None) for one in CREDENTIALS_TABLES)
    if table is credentials is None:
        return raw, None
    if why := exposed(path, path.stat()):
        raise UsageError(f"{path}: other users can read the private key in this file {why}.")
    both = {**(table if isinstance(table, dict) else {}), "credentials": credentials}
    try:
        return raw, msgspec.convert(both, Trust)
    except msgspec.ValidationError as error:
        raise UsageError(
            f"{path}: invalid credentials: {error}. Restore the file from a copy."
        ) from error


def _without_nodes(path: Path) -> dict[str, object]:
    text = read_text(path)
    tables = _TABLE_BEGINS.split(text)
    try:
        return parsed("".join(one for one in tables if not one.startswith("[[node]]")), path)
    except UsageError:
        # Parse the full text, so that the error has the correct line number.
        return parsed(text, path)


def render(settings: ClusterSettings, trust: Trust) -> str:
    """Return the text of a node file or an operator file."""
    kind = trust.credentials[0].kind
    names = ", ".join(one.name for one in trust.credentials)
    parts = [
        _HEADS[kind].format(names=names),
        render_cluster_file(settings),
        "\n# The cluster's CA certificate, with which its members verify each other.\n[trust]\n",
        f'authority = """\n{trust.authority}"""\n',
    ]
    if trust.secret:
        parts.append(f'secret = "{trust.secret}"\n')
    for one in trust.credentials:
        listen = f'listen = "{one.listen}"\n' if one.listen else ""
        parts.append(
            f'\n[[credentials]]\nkind = "{one.kind}"\nname = "{one.name}"\n{listen}'
            f'certificate = """\n{one.certificate}"""\nkey = """\n{one.key}"""\n'
        )
    return "".join(parts)


def write_trusted(path: Path, settings: ClusterSettings, trust: Trust) -> None:
    """Atomically write a node file or an operator file that only its owner can read."""
    replace_file(path, render(settings, trust), private=True)


class ProcessCredentials(NamedTuple):
    """The settings and credentials that a node or a document service starts with."""

    settings: ClusterSettings
    secret: bytes
    #: None if the cluster does not use TLS.
    certificates: "Certificates | None" = None
    #: The listen address, if it differs from the advertised one.
    listen: str = ""


def only_name(path: Path) -> str | None:
    """Return the name in a file's credentials if it has exactly one set, or else None."""
    trust = read_trust(path)
    return trust.credentials[0].name if trust and len(trust.credentials) == 1 else None


def read_credentials(
    path: Path, name: str | None, secret_file: Path | None, log: "Log"
) -> ProcessCredentials:
    """Read the settings, secret and certificates that a process needs to join its cluster.

    Args:
        name: The node whose credentials to use, if the file has several.
        secret_file: The secret of a cluster without TLS. A node file includes the secret.
    """
    settings, trust = read_cluster_file(path), read_trust(path)
    if secret_file is None and trust is None:
        raise UsageError(f"{path} does not include the cluster secret. Pass --secret-file.")
    secret = read_secret(secret_file) if secret_file else trust.secret_bytes  # type: ignore[union-attr]
    if not settings.secure:
        return ProcessCredentials(settings, secret)
    if trust is None:
        raise UsageError(
            f"{path} has no credentials, but the cluster is secure. Use the node file that `stele "
            "cluster new` created."
        )
    own = trust.own(name)
    reached_at = next((node.host for node in settings.node if node.id == own.name), "")
    listen = ANYWHERE if own.listen == ANY_IPV4 and not is_address(reached_at) else own.listen
    return ProcessCredentials(
        settings, secret, _certificates(path, trust, own, settings, log), listen
    )


def _certificates(
    path: Path, trust: Trust, own: Credentials, settings: ClusterSettings, log: "Log"
) -> "Certificates":
    from kvnode.security.certificates import Certificates, PresentedCertificates  # noqa: PLC0415

    # Relative paths start at the node file's directory.
    for_clients = [path.parent / one for one in (settings.tls.certificate, settings.tls.key) if one]
    files = [path, *for_clients]

    def read() -> PresentedCertificates:
        try:
            now = read_trust(path)
            if now is None:
                raise ValueError(f"{path} no longer has credentials")
            # Text outside the PEM blocks may be in any encoding.
            texts = (one.read_text("ascii", "replace") for one in for_clients)
            return PresentedCertificates(now.own(own.name), *texts)
        except UsageError as error:
            raise ValueError(str(error)) from error

    def save(renewed: Credentials) -> None:
        now = read_trust(path)
        assert now is not None, "its credentials are in use"
        its = tuple(renewed if one.name == own.name else one for one in now.credentials)
        write_trusted(path, read_cluster_file(path), replace(now, credentials=its))

    try:
        return Certificates(settings.cluster_id, trust.authority, files, read, save, log)
    except (OSError, ValueError) as error:
        raise UsageError(f"{path}: cannot use the certificates: {error}") from error
