"""Attaches the credentials in a cluster's files to the settings of its nodes."""

import ssl
from pathlib import Path
from typing import Final, NamedTuple

from cluster.deployment.operator_file import OperatorFile
from cluster.errors import UsageError
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.nodefile import read_trust_bundle
from kvnode.security.contexts import client_context
from kvnode.topology.settings import ClusterSettings

#: The attribute of a node's settings that holds its ``TLSContexts``. It is never serialised.
TLS_CONTEXTS_ATTRIBUTE: Final = "keys"


class TLSContexts(NamedTuple):
    """The TLS contexts with which an operator connects to a node."""

    #: The context for the operations port, which serves the admin API.
    admin_api_context: ssl.SSLContext
    #: For the HTTP API. It is the same context, unless the operator supplied a certificate.
    http_api_context: ssl.SSLContext
    #: The source of the credentials, unless they are a node's, or the command has issued them.
    operator_file: OperatorFile | None = None


def open_cluster_file(
    file: Path,
    operator_file: Path | None = None,
    *,
    allow_expired: bool = False,
    accepts_node_file: bool = False,
) -> ClusterSettings:
    """Read a cluster file, and attach the credentials for reaching its nodes.

    Args:
        operator_file: The file with the credentials of a secure cluster, if ``file`` has none.
        allow_expired: Whether expired node certificates are accepted.
        accepts_node_file: Whether a node's certificate will do, which only reads the nodes' health.
    """
    settings = read_cluster_file(file)
    source = operator_file if operator_file and settings.secure else file
    bundle = read_trust_bundle(source)
    if bundle is not None:
        is_operator = bundle.credentials[0].kind == "operator"
        if not (is_operator or accepts_node_file):
            names = ", ".join(credentials.name for credentials in bundle.credentials)
            raise UsageError(
                f"{file} is the node file of {names}, and grants no operator access. Use the "
                "cluster's operator.stele, or run this command on the first host."
            )
        operations = client_context(
            bundle.authority, bundle.credentials[0], allow_expired=allow_expired
        )
        clients = operations
        if settings.tls.certificate:
            clients = ssl.create_default_context()
            clients.load_verify_locations(cadata=bundle.authority)
        own = OperatorFile(source, bundle.authority, bundle.credentials[0]) if is_operator else None
        for node in settings.node:
            node.__dict__[TLS_CONTEXTS_ATTRIBUTE] = TLSContexts(operations, clients, own)
    elif settings.secure:
        raise UsageError(
            f"{file} has no credentials, but the cluster is secure. Use the cluster's "
            "operator.stele file. For a local cluster, `stele up` creates the credentials."
        )
    return settings
