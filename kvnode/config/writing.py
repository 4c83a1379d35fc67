"""Writes secret files, node files and operator files.

Only the owner can read them. A file is replaced atomically, so a valid one exists at all times.
"""

import json
import secrets
from pathlib import Path
from typing import Final

from kvnode.config.nodefile import TrustBundle
from kvnode.config.ownership import acting_as_owner
from kvnode.config.secret import SECRET_BYTES
from kvnode.config.template import render_cluster_file
from kvnode.storage.disk import replace_file, write_synced
from kvnode.topology.settings import ClusterSettings

_FILE_HEADER_BY_KIND: Final = {
    "node": "# Node file for {names}. Keep it secret: it grants access to all documents.\n",
    "service": "# Service file for {names}. Keep it secret: it grants access to all documents.\n",
    "operator": "# Operator file for {names}. Keep it secret: it controls the cluster.\n",
}


def create_secret(path: Path, secret: str = "") -> None:
    """Write the given secret, or a random one, to a new file."""
    write_synced(path, f"{secret or secrets.token_hex(SECRET_BYTES)}\n", private=True)


def render_credentials_file(settings: ClusterSettings, bundle: TrustBundle) -> str:
    """Return the text of a node file or an operator file."""
    kind = bundle.credentials[0].kind
    names = ", ".join(credentials.name for credentials in bundle.credentials)
    parts = [
        _FILE_HEADER_BY_KIND[kind].format(names=names),
        render_cluster_file(settings),
        "\n# The cluster's CA certificate, with which its members verify each other.\n[trust]\n",
        f'authority = """\n{bundle.authority}"""\n',
    ]
    if bundle.secret:
        parts.append(f'secret = "{bundle.secret}"\n')
    if bundle.generation:
        parts.append(f'generation = {bundle.generation}\nphase = "{bundle.phase}"\n')
    if bundle.signing_secrets:
        parts.append(f"signing_secrets = {json.dumps(bundle.signing_secrets)}\n")
    for credentials in bundle.credentials:
        listen = f'listen = "{credentials.listen}"\n' if credentials.listen else ""
        parts.append(
            f'\n[[credentials]]\nkind = "{credentials.kind}"\nname = "{credentials.name}"\n{listen}'
            f'certificate = """\n{credentials.certificate}"""\nkey = """\n{credentials.key}"""\n'
        )
    return "".join(parts)


def write_credentials_file(path: Path, settings: ClusterSettings, bundle: TrustBundle) -> None:
    """Atomically write a node file or an operator file that only its owner can read."""
    with acting_as_owner(path):
        replace_file(path, render_credentials_file(settings, bundle), private=True)
