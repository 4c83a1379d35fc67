"""Certificate authorities, credentials, and the files of a secure cluster on loopback."""

import time
from functools import cache

from msgspec.structs import replace

from cluster.planner import plan_cluster
from kvnode.config.nodefile import TrustBundle
from kvnode.config.writing import write_credentials_file
from kvnode.security.authority import new_certificate_authority
from kvnode.security.contexts import NodeTlsContexts
from kvnode.topology.settings import EdgeSettings

CLUSTER = "0" * 32
SECRET = bytes(range(32))
DAY_S = 86_400
#: Loopback addresses, one for each node.
HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")


def authority(cluster_id=CLUSTER):
    """Return a cluster's certificate authority, which is the same on every call."""
    return _authority(cluster_id)


@cache
def _authority(cluster_id):
    return new_certificate_authority(cluster_id, "test", now_s=time.time())


@cache
def credentials(name, kind="node", *, cluster_id=CLUSTER, age_days=0):
    """Return credentials for a cluster that are valid for a day and were issued some days ago."""
    issued_at_s = time.time() - age_days * DAY_S
    return authority(cluster_id).issue_credentials(
        kind, cluster_id, name, HOSTS, now_s=issued_at_s, days=1
    )


@cache
def contexts(name, kind="node", *, cluster_id=CLUSTER):
    """Return the TLS contexts for a member of a cluster."""
    own = credentials(name, kind, cluster_id=cluster_id)
    return NodeTlsContexts(authority(cluster_id).certificate, own)


def write_cluster(directory, hosts, *, port_base, **changed):
    """Write the files of a secure cluster, such as ``a1.stele``.

    The operator's is ``operator.stele``, and that of a document service ``web.stele``.
    """
    planned = plan_cluster(
        cluster_id=CLUSTER, nodes=len(hosts), regions=1, port_base=port_base, config=None
    )
    nodes = tuple(replace(node, host=host) for node, host in zip(planned.node, hosts, strict=True))
    settings = replace(
        planned, secure=True, node=nodes, edge=EdgeSettings(port=0, drain_s=0), **changed
    )
    for own in (*(credentials(node.id) for node in settings.node), credentials("web", "service")):
        trust = TrustBundle(authority().certificate, (own,), SECRET.hex())
        write_credentials_file(directory / f"{own.name}.stele", settings, trust)
    operator = TrustBundle(authority().certificate, (credentials("operator", "operator"),))
    write_credentials_file(directory / "operator.stele", settings, operator)
    return settings
