"""The directory with the files of a secure cluster, and new certificates for those who use it.

    ca.key            signs certificates, and has the cluster's secret; needed to add and renew
    ca.crt            the authority's certificate, by which applications know the cluster
    operator.stele    opens the cluster to an operator, from anywhere
    NAME.stele        what a host needs to run its nodes
    operator-*.stele  the same as operator.stele, for other people

Rules
-----
1. The directory appears at once, with everything in it, or not at all.
2. Its files are up to date: what changes in the cluster, its nodes or their settings, is written
   into each of them. What a host has of its own stays. Hosts need no newer copies for it: nodes
   tell each other where they are, and settings come from there (``members.follow``).
3. Files of other clusters may lie beside an operator's file. They are left alone.
4. Names that clients use for all nodes, such as that of a load balancer, are in the certificates
   alone. A new certificate has those that all of them have.
"""

import shutil
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import mkdtemp
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from cluster.config.nodefile import (
    Identity,
    Trust,
    read_inside,
    read_secret,
    read_trust,
    write_trusted,
)
from cluster.config.tomlfile import parsed, read_text
from cluster.config.topology import following, read_cluster_file
from cluster.errors import UsageError
from cluster.hosts.plan import Host
from cluster.local.vardir import OPERATOR_FILE, VarDirectory, stele_program
from kvnode.security.identity import Credentials, Redacted, is_name
from kvnode.storage.disk import replace_file
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.expiry import EndingCertificate, ending

if TYPE_CHECKING:
    from kvnode.security.authority import Authority

KEY_FILE: Final = "ca.key"
CERTIFICATE_FILE: Final = "ca.crt"
ENDING: Final = ".stele"
_OPERATOR: Final = "operator"
#: How long before the end of an operator's certificate the doctor warns.
_WARNED_S: Final = 30 * 86_400


class Signing(Redacted, msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What ``ca.key`` holds: whoever has it can let others into the cluster."""

    certificate: str
    key: str
    #: 64 hexadecimal digits.
    secret: str

    def node(
        self, settings: ClusterSettings, node: NodeSettings, listen: str, names: Iterable[str]
    ) -> Credentials:
        """New credentials for a node, with the names of rule 4."""
        hosts, now_s = [node.host, *names], time.time()
        return self._authority.credentials(
            "node", settings.cluster_id, node.id, hosts, now_s=now_s, listen=listen
        )

    def operator(self, settings: ClusterSettings, name: str) -> Trust:
        """What the file of an operator has besides the settings, with a new certificate."""
        cluster_id, now_s = settings.cluster_id, time.time()
        own = self._authority.credentials("operator", cluster_id, name, now_s=now_s)
        return Trust(self.certificate, (own,))

    @property
    def _authority(self) -> "Authority":
        # It needs longer to import than most commands need to run.
        from kvnode.security.authority import Authority  # noqa: PLC0415

        return Authority(self.certificate, self.key)


def identity_of(var: VarDirectory) -> Identity:
    settings = read_cluster_file(var.cluster_file)
    secret = (
        ClusterFiles(var).signing().secret
        if settings.secure
        else read_secret(var.secret_file).hex()
    )
    return Identity(settings.cluster_id, secret)


def create(
    root: Path,
    settings: ClusterSettings,
    hosts: Sequence[Host],
    secret: str,
    names: Sequence[str] = (),
    signing: Signing | None = None,
) -> list[Path]:
    """Create the directory of a new cluster, and return the files of its hosts.

    Args:
        names: Host names that every node's certificate includes (rule 4).
        signing: An existing certificate authority. By default a new one is generated.
    """
    if root.exists():
        raise UsageError(f"{root} exists already; choose another name, or remove it.")
    root.parent.mkdir(parents=True, exist_ok=True)
    draft = Path(mkdtemp(prefix=f"{root.name}-", dir=root.parent))
    try:
        if signing is None:
            from kvnode.security.authority import new_authority  # noqa: PLC0415 (as above)

            authority = new_authority(settings.cluster_id, root.name, now_s=time.time())
            signing = Signing(authority.certificate, authority.key, secret)
        text = (
            "# Signs the certificates of nodes and operators. Whoever has it can let others into\n"
            "# the cluster. It is needed only to add and to renew, so it may be kept elsewhere.\n"
            f'certificate = """\n{signing.certificate}"""\n'
            f'key = """\n{signing.key}"""\nsecret = "{secret}"\n'
        )
        replace_file(draft / KEY_FILE, text, private=True)
        (draft / CERTIFICATE_FILE).write_text(signing.certificate, encoding="ascii")
        write_trusted(draft / OPERATOR_FILE, settings, signing.operator(settings, _OPERATOR))
        for host in hosts:
            _write_host(draft, settings, signing, host, names)
        draft.rename(root)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return [root / f"{host.name}{ENDING}" for host in hosts]


def _write_host(
    root: Path, settings: ClusterSettings, signing: Signing, host: Host, names: Iterable[str]
) -> Path:
    own = tuple(signing.node(settings, node, host.listen, names) for node in host.nodes)
    path = root / f"{host.name}{ENDING}"
    write_trusted(path, settings, Trust(signing.certificate, own, signing.secret))
    return path


class ClusterFiles:
    def __init__(self, var: VarDirectory) -> None:
        if not var.settings().secure:
            raise UsageError(
                f"{var.root} is no secure cluster, so it has no certificates; "
                f"`{stele_program()} cluster new NAME --from VAR` makes a secure one of a cluster "
                "on this host."
            )
        self._var = var
        self.root = var.cluster_file.parent

    def ending(self, now_s: float) -> list[EndingCertificate]:
        """The certificate of the operator's own file, if it ends soon."""
        from kvnode.security.authority import expires_s  # noqa: PLC0415 (as above)

        trust = read_trust(self._var.cluster_file)
        assert trust is not None
        left_s = expires_s(trust.credentials[0].certificate) - now_s
        found = ending(_OPERATOR, "has a certificate", left_s, _WARNED_S)
        return [] if found is None else [found]

    def signing(self) -> Signing:
        """The key that signs. Raises UsageError if it isn't here, or is damaged."""
        path = self.root / KEY_FILE
        if not path.exists():
            raise UsageError(
                f"{path} is missing, which signs new certificates; use this command where it is "
                "kept, or copy it there."
            )
        try:
            return msgspec.convert(parsed(read_text(path), path), Signing)
        except msgspec.ValidationError as error:
            raise UsageError(f"{path} is damaged ({error}); restore it from a copy.") from error

    def hosts(self) -> list[tuple[Path, Trust]]:
        """The file of each host that is here."""
        every = self._files()
        return [(path, trust) for path, _, trust in every if trust.credentials[0].kind == "node"]

    def _files(self) -> Iterator[tuple[Path, Mapping[str, object], Trust]]:
        """All files of this cluster that are here; see rule 3."""
        cluster_id = read_inside(self._var.cluster_file)[0].get("cluster_id")
        for path in sorted(self.root.glob(f"*{ENDING}")):
            settings, trust = read_inside(path)
            if trust is not None and settings.get("cluster_id") == cluster_id:
                yield path, settings, trust

    def host_with(self, name: str) -> tuple[str, list[str]]:
        """The host of this name, or that of a node, and its nodes; without its file, the node."""
        for path, trust in self.hosts():
            nodes = [one.name for one in trust.credentials]
            if name in (path.stem, *nodes):
                return path.stem, nodes
        return name, [name]

    def rewrite(self, settings: ClusterSettings) -> list[Path]:
        """Write changed nodes and settings into every file (rule 2).

        Returns the files that are gone, because no node that they were for is left.
        """
        before, names, gone = self._var.settings(), {node.id for node in settings.node}, []
        own_file = self._var.cluster_file
        # The operator's own file goes last: until then, the command can be repeated.
        for path, own, trust in sorted(self._files(), key=lambda one: one[0] == own_file):
            left = [one for one in trust.credentials if one.kind != "node" or one.name in names]
            if left:
                now = following(own, before, settings, str(path))
                write_trusted(path, now, replace(trust, credentials=tuple(left)))
            else:
                path.unlink()
                gone.append(path)
        return gone

    def admit(self, settings: ClusterSettings, host: Host) -> Path:
        return _write_host(self.root, settings, self.signing(), host, self.names())

    def names(self) -> set[str]:
        """The names that all nodes' certificates have (rule 4)."""
        from kvnode.security.authority import hosts_in  # noqa: PLC0415 (as above)

        its = [hosts_in(one.certificate) for _, trust in self.hosts() for one in trust.credentials]
        return set[str]().union(*its[:1]).intersection(*its) - {
            node.host for node in self._var.settings().node
        }

    def renew(
        self, nodes: Sequence[NodeSettings], names: Iterable[str] | None = None
    ) -> Mapping[str, Credentials]:
        """Write new credentials for nodes into the files of their hosts.

        ``names`` are those of rule 4; None: the nodes keep what they have.
        """
        signing, settings = self.signing(), self._var.settings()
        names = self.names() if names is None else names
        files = self.hosts()
        listens = {one.name: one.listen for _, trust in files for one in trust.credentials}
        renewed = {
            node.id: signing.node(settings, node, listens.get(node.id, ""), names) for node in nodes
        }
        for path, trust in files:
            own = tuple(renewed.get(one.name, one) for one in trust.credentials)
            write_trusted(path, read_cluster_file(path), replace(trust, credentials=own))
        return renewed

    def renew_operator(self) -> None:
        path = self._var.cluster_file
        trust, settings = read_trust(path), read_cluster_file(path)
        assert trust is not None
        write_trusted(path, settings, self.signing().operator(settings, trust.credentials[0].name))

    def new_operator(self, name: str) -> Path:
        if not is_name(name):
            raise UsageError(f"{name!r} can't be an operator's name; letters, digits and ._@- can.")
        path = self.root / f"{_OPERATOR}-{name}{ENDING}"
        if path.exists():
            raise UsageError(f"{path} exists already; remove it first to make another one.")
        settings = read_cluster_file(self._var.cluster_file)
        write_trusted(path, settings, self.signing().operator(settings, name))
        return path
