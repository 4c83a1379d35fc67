"""The controller of a release whose Secret, node files and volumes are of different clusters."""

import base64

import pytest

from cluster.secure.files import create_cluster_directory
from cluster.secure.plan import parse_host_spec, plan_secure_cluster
from deploy.helm.stele_chart import controller
from deploy.helm.stele_chart.errors import Blocked
from deploy.helm.stele_chart.kube import data_of
from deploy.helm.stele_chart.release import Release
from deploy.helm.stele_chart.state import Cluster, State
from scripts.kubernetes import runbook
from scripts.kubernetes.shell import advice_in

RELEASE = Release("docs", "prod", revision="r", instance="docs")
ORIGINAL, INTERIM = "ab" * 16, "07" * 16


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    def create(cluster_id):
        root = tmp_path_factory.mktemp("chart") / "docs"
        places = [parse_host_spec(RELEASE.place(n, "z")) for n in range(3)]
        create_cluster_directory(root, *plan_secure_cluster(cluster_id, places), "cd" * 32)
        return Cluster({path.name: path.read_text() for path in root.iterdir()}, State())

    return {cluster_id: create(cluster_id) for cluster_id in (ORIGINAL, INTERIM)}


class Namespace:
    """The Kubernetes API of a release whose pods are scheduled, but have not started."""

    def __init__(self, secret, mounted, stamp):
        metadata = {"annotations": {controller.REVISION: "r"}, "generation": 1}
        self.objects = {("statefulsets", "docs"): {"metadata": metadata, "spec": {"replicas": 3}}}
        for n in range(3):
            claim = {"metadata": {"annotations": {controller.STAMP: stamp}}}
            self.objects["persistentvolumeclaims", RELEASE.claim(n)] = claim
            self.objects["pods", RELEASE.pod(n)] = {"metadata": {}, "spec": {"nodeName": "m"}}
        if secret:
            self.write_secret({"metadata": {"name": "docs-cluster"}}, secret.to_secret())
        if mounted:
            self.write_secret({"metadata": {"name": "docs-nodes"}}, mounted.for_pods(RELEASE))

    def get(self, kind, name):
        return self.objects.get((kind, name))

    def annotate(self, *_):
        """Waking a pod has no effect here."""

    def write_secret(self, secret, data):
        encoded = {key: base64.b64encode(text.encode()).decode() for key, text in data.items()}
        self.objects["secrets", secret["metadata"]["name"]] = secret | {"data": encoded}

    def delete(self, *names):
        kinds = {"secret": "secrets", "pvc": "persistentvolumeclaims", "pod": "pods"}
        for kind, _, name in (name.partition("/") for name in names):
            del self.objects[kinds[kind], name]

    def mounted(self):
        return data_of(self.get("secrets", "docs-nodes"))

    def reconcile(self):
        return controller.Reconciliation(self, RELEASE).run()


@pytest.mark.parametrize("stamp", [INTERIM, f"{INTERIM}/derived", ""])
def test_secret_that_is_put_back_over_another_clusters_volumes_blocks_until_they_are_gone(
    clusters, stamp
):
    """Regression: the pods got the original's files, and no node could start on its volume."""
    namespace = Namespace(clusters[ORIGINAL], clusters[INTERIM], stamp)
    with pytest.raises(Blocked, match=f"existing volumes belong to cluster {INTERIM}") as blocked:
        namespace.reconcile()
    assert namespace.mounted() == clusters[INTERIM].for_pods(RELEASE)
    (command,) = advice_in(str(blocked.value), cites=runbook.LOST_VOLUMES)
    namespace.delete(*command.partition(" delete --ignore-not-found ")[2].split())
    assert list(namespace.objects) == [("statefulsets", "docs"), ("secrets", "docs-cluster")]
    namespace.reconcile()
    assert namespace.mounted() == clusters[ORIGINAL].for_pods(RELEASE)


@pytest.mark.parametrize(
    ("mounted", "stamp"),
    [(None, ""), (ORIGINAL, ""), (None, f"{ORIGINAL}/derived"), (INTERIM, ORIGINAL)],
)
def test_secret_that_is_put_back_over_empty_or_its_own_volumes_is_used(clusters, mounted, stamp):
    namespace = Namespace(clusters[ORIGINAL], clusters.get(mounted), stamp)
    namespace.reconcile()
    assert namespace.mounted() == clusters[ORIGINAL].for_pods(RELEASE)


@pytest.mark.parametrize(("mounted", "stamp"), [(ORIGINAL, ""), (None, ORIGINAL)])
def test_no_cluster_is_created_beside_the_remains_of_another(clusters, mounted, stamp):
    namespace = Namespace(None, clusters.get(mounted), stamp)
    with pytest.raises(Blocked, match="docs-cluster is missing") as blocked:
        namespace.reconcile()
    commands = [text.replace(" --namespace prod", "") for text in advice_in(str(blocked.value))]
    assert commands == runbook.commands(runbook.LOST_RELEASE, 3)


def test_manual_puts_back_the_file_that_it_saves_before_it_applies():
    (saved,) = (command.rpartition("> ")[2] for command in runbook.commands(runbook.SAVING))
    recovery = " ".join(runbook.commands(runbook.LOST_RELEASE))
    secret = recovery.index(f"-f {saved}")
    assert recovery.index("delete secret docs-nodes") < secret < recovery.index("apply")


@pytest.mark.parametrize(
    "heading",
    [runbook.SAVING, runbook.BEHIND, runbook.LOST_VOLUMES, runbook.LOST_RELEASE, runbook.SALVAGE],
)
def test_runbooks_need_no_release_that_helm_knows(heading):
    commands = runbook.commands(heading)
    assert commands
    assert not [command for command in commands if command.startswith("helm")]
