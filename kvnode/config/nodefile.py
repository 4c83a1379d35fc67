"""Reads the credentials in the node files and operator files of a secure cluster.

A node file configures one host's nodes. An operator file gives access to the nodes' operations
ports. Both are cluster files with two additional tables:

    [trust]          authority: the certificate of the cluster's CA
                     secret: the cluster secret; only in node files
                     generation, phase: only after a rotation (``kvnode.security.trust``)
                     signing_secrets: likewise, and only in node files
    [[credentials]]  kind, name, certificate, key, listen: one for each node of the host, or one for
                     the operator (``kvnode.security.identity.TlsCredentials``)
"""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from kvnode.config.clusterfile import CREDENTIALS_TOML_TABLES
from kvnode.config.secret import decode_secret, file_permission_problem
from kvnode.config.tomlfile import parse_toml, read_text
from kvnode.errors import ConfigError
from kvnode.security.identity import RedactedRepr, TlsCredentials
from kvnode.security.trust import Generation, Phase, SigningSecret, Stage, Trust

_TABLE_START_PATTERN: Final = re.compile(r"^(?=\[)", re.MULTILINE)


class TrustBundle(RedactedRepr, msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The secrets and certificates in a node file or an operator file."""

    #: The certificate of the cluster's CA, as PEM. During a rotation, the new CA's follows.
    authority: str
    #: One entry for each node of the host, or a single entry for the operator.
    credentials: tuple[TlsCredentials, ...]
    #: 64 hexadecimal digits; empty in operator files.
    secret: str = ""
    generation: Generation = 0
    phase: Phase = "complete"
    #: The secrets that sign tokens, oldest first. Without any, ``secret`` signs them.
    signing_secrets: tuple[SigningSecret, ...] = ()

    @property
    def stage(self) -> Stage:
        return Stage(self.generation, self.phase)

    def with_trust(self, trust: Trust, renewed: Iterable[TlsCredentials] = ()) -> TrustBundle:
        """Return a copy at the stage of ``trust``, with those new certificates that belong here."""
        by_name = {new.name: new for new in renewed}
        credentials = tuple(
            replace(old, certificate=new.certificate, key=new.key)
            if (new := by_name.get(old.name))
            else old
            for old in self.credentials
        )
        # Operators get no secrets, and a file that has seen no rotation needs no list of them.
        has_secrets = self.credentials[0].kind != "operator" and trust.stage.generation
        return replace(
            self,
            authority=trust.authority,
            credentials=credentials,
            generation=trust.stage.generation,
            phase=trust.stage.phase,
            signing_secrets=trust.signing_secrets if has_secrets else (),
        )

    @property
    def secret_bytes(self) -> bytes:
        return decode_secret(self.secret, "trust.secret in a node file")

    def credentials_for(self, name: str | None) -> TlsCredentials:
        """Return the credentials with this name. ``name`` may be None if there is only one set."""
        matching = [
            credentials for credentials in self.credentials if name in (None, credentials.name)
        ]
        if len(matching) != 1:
            known = ", ".join(credentials.name for credentials in self.credentials)
            if name:
                raise ConfigError(f"this file has no credentials for {name}, only for {known}.")
            raise ConfigError(f"this file has credentials for {known}. Choose one with --node.")
        return matching[0]


def read_trust_bundle(path: Path) -> TrustBundle | None:
    """Return the credentials in a cluster file, or None if it has none."""
    return read_raw_settings_and_credentials(path)[1]


def read_raw_settings_and_credentials(path: Path) -> tuple[dict[str, object], TrustBundle | None]:
    """Return a cluster file's unvalidated settings, and its credentials. Raises ConfigError.

    The ``[[node]]`` tables are skipped for speed. A cluster may have a thousand node files, each of
    which lists a thousand nodes.
    """
    raw = _parse_toml_skipping_node_tables(path)
    raw.pop("node", None)
    table, credentials = (raw.pop(name, None) for name in CREDENTIALS_TOML_TABLES)
    if table is credentials is None:
        return raw, None
    if mode_and_fix := file_permission_problem(path, path.stat()):
        raise ConfigError(
            f"{path}: other users can read the private key in this file {mode_and_fix}."
        )
    merged = {**(table if isinstance(table, dict) else {}), "credentials": credentials}
    try:
        return raw, msgspec.convert(merged, TrustBundle)
    except msgspec.ValidationError as error:
        raise ConfigError(
            f"{path}: invalid credentials: {error}. Restore the file from a copy."
        ) from error


def _parse_toml_skipping_node_tables(path: Path) -> dict[str, object]:
    text = read_text(path)
    tables = _TABLE_START_PATTERN.split(text)
    try:
        return parse_toml(
            "".join(section for section in tables if not section.startswith("[[node]]")), path
        )
    except ConfigError:
        # Parse the full text, so that the error has the correct line number.
        return parse_toml(text, path)


def credentials_owner_name(path: Path) -> str | None:
    """Return the name of the node or operator whose credentials a file contains.

    Returns None if the file has no credentials, or has those of several nodes.
    """
    bundle = read_trust_bundle(path)
    return bundle.credentials[0].name if bundle and len(bundle.credentials) == 1 else None
