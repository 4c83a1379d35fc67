"""Certificates that were issued long ago."""

import time
from pathlib import Path

from msgspec.structs import replace

from cluster.directory import ClusterDirectory
from cluster.secure.files import ClusterFiles
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.nodefile import read_trust_bundle
from kvnode.config.writing import write_credentials_file
from kvnode.security.authority import CertificateAuthority
from kvnode.security.identity import CERTIFICATE_VALIDITY_DAYS


def backdate(var: ClusterDirectory, source: Path, target: Path, days_left: float) -> None:
    """Copy a node file or an operator file, with a certificate that has this validity left."""
    keys, bundle = ClusterFiles(var).read_ca_key_file(), read_trust_bundle(source)
    assert bundle is not None, f"{source} has no credentials"
    settings, (own,) = read_cluster_file(source), bundle.credentials
    issued = CertificateAuthority(keys.certificate, keys.key).issue_credentials(
        own.kind,
        settings.cluster_id,
        own.name,
        [node.host for node in settings.node if node.id == own.name],
        now_s=time.time() - (CERTIFICATE_VALIDITY_DAYS - days_left) * 86_400,
    )
    credentials = (replace(issued, listen=own.listen),)
    target.parent.mkdir(exist_ok=True)
    write_credentials_file(target, settings, replace(bundle, credentials=credentials))
