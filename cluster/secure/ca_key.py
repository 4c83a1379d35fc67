"""The file ``ca.key``: the keys that sign certificates and tokens, and their stage of rotation."""

import secrets
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from cluster.errors import UsageError
from kvnode.config.nodefile import TrustBundle
from kvnode.config.secret import SECRET_BYTES, ClusterIdentity
from kvnode.config.tomlfile import parse_toml, read_text
from kvnode.security.identity import RedactedRepr, SubjectKind, TlsCredentials
from kvnode.security.trust import Generation, Phase, Stage, Trust
from kvnode.storage.disk import replace_file
from kvnode.topology.settings import ClusterSettings, NodeSettings

# ``kvnode.security.authority`` takes longer to import than most commands take to run.
# ruff: noqa: PLC0415


def is_due_for_renewal(certificate: str) -> bool:
    """Return whether a certificate expires soon, or was issued while the clock was ahead."""
    from kvnode.renewal import is_renewal_due
    from kvnode.security.authority import expires_at_s, issued_at_s

    now_s = time.time()
    return is_renewal_due(issued_at_s(certificate), expires_at_s(certificate), now_s, now_s)


class CaKeyFile(
    RedactedRepr, msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True
):
    """The content of ``ca.key``. Anyone who has it can admit nodes and operators to the cluster."""

    #: The newest CA.
    certificate: str
    key: str
    #: The cluster secret, as 64 hexadecimal digits. It never changes.
    secret: str
    generation: Generation = 0
    phase: Phase = "complete"
    #: Empty in generation 0, whose tokens the cluster secret signs.
    signing_secret: str = ""
    #: The previous generation, which is kept only during a rotation.
    previous_certificate: str = ""
    previous_key: str = ""
    previous_signing_secret: str = ""

    def __post_init__(self) -> None:
        previous = self.previous_certificate, self.previous_key, self.previous_signing_secret
        if bool(self.generation) != bool(self.signing_secret) or any(
            bool(text) != self.stage.is_rotating for text in previous
        ):
            raise ValueError(f"its keys do not match {self.stage}")

    @classmethod
    def generate(cls, identity: ClusterIdentity, name: str) -> CaKeyFile:
        """Create a CA for a cluster. ``name`` becomes part of the CA's name."""
        from kvnode.security.authority import new_certificate_authority

        authority = new_certificate_authority(
            identity.cluster_id, name, now_s=time.time(), generation=identity.generation
        )
        return cls(
            authority.certificate,
            authority.key,
            identity.secret,
            identity.generation,
            signing_secret=identity.signing_secret,
        )

    @classmethod
    def read(cls, path: Path) -> CaKeyFile:
        """Read the file. Raises UsageError or ConfigError."""
        try:
            return msgspec.convert(parse_toml(read_text(path), path), cls)
        except msgspec.ValidationError as error:
            raise UsageError(f"{path} is corrupt ({error}). Restore it from a copy.") from error

    def write(self, path: Path) -> None:
        lines = [
            "# The cluster's CA key. Anyone who has it can admit nodes and operators.",
            "# Keep it secret. It is needed only to add, renew and rotate, so it may be offline.",
        ]
        for name, value in msgspec.to_builtins(self).items():
            text = f'"""\n{value}"""' if "\n" in str(value) else msgspec.json.encode(value).decode()
            lines.append(f"{name} = {text}")
        replace_file(path, "\n".join(lines) + "\n", private=True)

    @property
    def stage(self) -> Stage:
        return Stage(self.generation, self.phase)

    @property
    def trust(self) -> Trust:
        signing = self.previous_signing_secret, self.signing_secret or self.secret
        authority = self.previous_certificate + self.certificate
        return Trust(self.stage, authority, tuple(filter(None, signing)))

    def generate_successor(self, cluster_id: str, name: str) -> CaKeyFile:
        """Create the CA and the signing secret of the next generation."""
        signing_secret = secrets.token_hex(SECRET_BYTES)
        identity = ClusterIdentity(cluster_id, self.secret, self.generation + 1, signing_secret)
        return self.generate(identity, name)

    def overlapping_with(self, successor: CaKeyFile) -> CaKeyFile:
        """Return the first stage of a rotation from this generation to that of ``successor``."""
        return replace(
            successor,
            phase="overlap",
            previous_certificate=self.certificate,
            previous_key=self.key,
            previous_signing_secret=self.signing_secret or self.secret,
        )

    def in_next_phase(self) -> CaKeyFile:
        if self.phase == "overlap":
            return replace(self, phase="switching")
        return CaKeyFile(
            self.certificate,
            self.key,
            self.secret,
            self.generation,
            "complete",
            self.signing_secret,
        )

    def issue(
        self,
        generation: int,
        kind: SubjectKind,
        cluster_id: str,
        name: str,
        hosts: Sequence[str] = (),
    ) -> TlsCredentials:
        """Issue a certificate from the CA of an accepted generation."""
        from kvnode.security.authority import CertificateAuthority

        authority = (
            CertificateAuthority(self.certificate, self.key)
            if generation == self.generation
            else CertificateAuthority(self.previous_certificate, self.previous_key)
        )
        return authority.issue_credentials(kind, cluster_id, name, hosts, now_s=time.time())

    def issue_node_credentials(
        self, settings: ClusterSettings, node: NodeSettings, listen: str, names: Iterable[str]
    ) -> TlsCredentials:
        """Issue a node's credentials. ``names`` are extra host names for its certificate."""
        generation, hosts = self.stage.presented_generation, [node.host, *names]
        issued = self.issue(generation, "node", settings.cluster_id, node.id, hosts)
        return replace(issued, listen=listen)

    def issue_service_credentials(
        self, settings: ClusterSettings, name: str, host: str
    ) -> TlsCredentials:
        generation = self.stage.presented_generation
        return self.issue(generation, "service", settings.cluster_id, name, [host])

    def issue_operator_bundle(self, settings: ClusterSettings, name: str) -> TrustBundle:
        """Issue an operator's credentials, and return them with the CA certificates."""
        issued = self.issue(self.generation, "operator", settings.cluster_id, name)
        return TrustBundle(self.certificate, (issued,)).with_trust(self.trust)
