"""A release with the longest names that Kubernetes allows, and the files of its nodes."""

from cluster.secure.files import create_cluster_directory
from cluster.secure.plan import parse_host_spec, plan_secure_cluster
from deploy.helm.stele_chart.release import Release

#: The longest names that the chart and Kubernetes allow.
RELEASE = Release("r" * 40, "n" * 63)


def files_of(nodes, directory):
    places = [parse_host_spec(RELEASE.place(n, f"{n:z>32}")) for n in range(nodes)]
    service = [RELEASE.name, RELEASE.namespace, "svc", "cluster.local"]
    names = [".".join(service[:length]) for length in range(1, 5)]
    root = directory / str(nodes)
    create_cluster_directory(root, *plan_secure_cluster("ab" * 16, places), "cd" * 32, names)
    return {path.name: path.read_text() for path in root.iterdir()}
