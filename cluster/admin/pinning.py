"""Lets a command verify nodes whose HTTP API presents the operator's own certificate.

A public CA issues no certificate for the private address at which a command reaches a node. So the
command gets each certificate from the node's operations port, which it can verify, and pins it.
"""

import ssl
from collections.abc import Sequence

from cluster.admin import api
from cluster.admin.cluster import Cluster
from kvnode.security.contexts import client_context
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes


def context_for_documents(cluster: Cluster, nodes: Sequence[NodeSettings]) -> ssl.SSLContext | None:
    """Return the TLS context for some nodes' HTTP API, or None if the cluster has no TLS."""
    default, file = api.client_tls_context(nodes[0]), api.operator_file_of(nodes[0])
    if default is None or file is None:
        return default
    views, _ = cluster.try_each(lambda node: api.send(node, routes.CREDENTIALS()), nodes)
    pins = {
        name: view.client_certificate for name, view in views.items() if view.client_certificate
    }
    if not pins:
        return default
    if all(_is_issued_for(pins.get(node.id), node.host) for node in nodes):
        # The system's CAs also accept a certificate that is renewed while the command runs.
        context = ssl.create_default_context()
    else:
        context = client_context(file.authority)
    context.load_verify_locations(cadata="".join(pins.values()))
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def _is_issued_for(certificate: str | None, host: str) -> bool:
    from kvnode.security.authority import certificate_hosts_in_order  # noqa: PLC0415 (slow to import)

    names = certificate_hosts_in_order(certificate) if certificate else []
    return host in names or f"*.{host.partition('.')[2]}" in names
