"""The controllers of releases that add and retire regions, with real files and fake nodes."""

import base64
from dataclasses import replace

import pytest

from cluster.deployment.chart import OfChart
from cluster.secure.files import create_cluster_directory
from cluster.secure.plan import parse_host_spec, plan_secure_cluster
from deploy.helm.stele_chart import cli, controller
from deploy.helm.stele_chart.admin import Admin, layout_of
from deploy.helm.stele_chart.errors import Blocked, Transient
from deploy.helm.stele_chart.kube import data_of
from deploy.helm.stele_chart.plan import Action, Step, may_stop
from deploy.helm.stele_chart.regions import added_regions, with_contacts
from deploy.helm.stele_chart.release import Release
from deploy.helm.stele_chart.state import Cluster, State
from kvnode.config.clusterfile import read_cluster_file
from kvnode.topology.rings import build_initial_rings
from kvnode.views.chart import HelmRelease

HOSTS = {"a": "docs-{n}.docs-nodes.prod.svc", "us": "docs-{n}.docs-nodes.us.svc"}
#: A release that was installed with default values, before and after it has gained a region.
ALONE = Release("docs", "prod", revision="r", instance="docs", nodes=4)
FIRST = replace(ALONE, regions=HOSTS, added_regions=["us"])
NEW = replace(FIRST, namespace="us", nodes=3, region="us", existing_secret="identity")
UNMARKED = replace(NEW, added_regions=[])
FIRST_IDS, NEW_IDS = [f"docs-{n}" for n in range(4)], ["us-0", "us-1", "us-2"]


def files_of(places, directory):
    settings, hosts = plan_secure_cluster("ab" * 16, [parse_host_spec(place) for place in places])
    create_cluster_directory(directory / "docs", settings, hosts, "cd" * 32)
    return {path.name: path.read_text() for path in (directory / "docs").iterdir()}


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    """The Secret of ALONE. With four nodes, its placement differs from that of three."""
    places = [ALONE.place(n, f"z{n}") for n in range(4)]
    state = State(owner=ALONE.owner, accepted={}, renewed_s=4e9)
    return Cluster(files_of(places, tmp_path_factory.mktemp("first")), state)


@pytest.fixture(scope="module")
def seed(tmp_path_factory):
    """An identity as the manual creates it for `existingSecret`."""
    return files_of(["seed=localhost"], tmp_path_factory.mktemp("seed"))


class Nodes:
    """The admin API of all regions' nodes. It records the requests that change something."""

    def __init__(self):
        self.members, self.left, self.gone, self.new = {"a": FIRST_IDS}, [], [], []
        self.copies, self.initiator, self.reachable, self.posted = 3, "docs-0", True, []

    def respond(self, address, method, path, body):
        is_pod = not address.endswith(".svc")
        region = "us" if ".us." in address else "a"
        if not (is_pod or self.reachable):
            raise Transient("timed out")
        if method != "GET":
            self.posted.append((address, path, body))
            return None
        ordinal = address.partition(".")[0].rpartition("-")[2]
        regions = {name: {"members": ids} for name, ids in self.members.items()}
        states = {"left_regions": self.left, "gone": self.gone, "new_regions": self.new}
        return {
            "cluster": {"ready": region in self.members, "regions": regions, **states},
            "regions": {"initiator": self.initiator, **states},
            "layout": self.layout_view(region, ordinal),
            "tokens": {"revoked": [], "issued": []},
        }[path]

    def layout_view(self, region, ordinal):
        own = {"a": FIRST_IDS, "us": NEW_IDS}[region]
        layouts = {
            name: {
                "epoch": 1 + (name == "us" and name in self.members),
                "phase": "stable",
                "target_copies": self.copies,
                "members": [{"id": node, "zone": "z"} for node in ids],
            }
            for name, ids in ({region: own} | self.members).items()
        }
        node = f"{own[0].rpartition('-')[0]}-{ordinal}"
        return {"node": node, "region": region, "begins_at": own[0], "regions": layouts}


@pytest.fixture
def nodes(monkeypatch):
    nodes = Nodes()

    def request(admin, node, method, path, body=None):
        return nodes.respond(admin._addresses[node], method, path, body)

    monkeypatch.setattr(Admin, "request", request)
    return nodes


class Namespace:
    """The Kubernetes API of a release whose pods run once they have their files."""

    def __init__(self, release, secrets):
        self.release, self.secrets, self.stamp = release, {}, ""
        for name, data in secrets.items():
            self.write_secret({"metadata": {"name": name}}, data)

    def get(self, kind, name):
        if kind == "secrets":
            return self.secrets.get(name)
        if kind == "statefulsets":
            metadata = {"annotations": {controller.REVISION: "r"}, "generation": 1}
            return {"metadata": metadata, "spec": {"replicas": self.release.nodes}}
        if kind == "nodes" or int(name.rpartition("-")[2]) >= self.release.nodes:
            return None
        if kind == "persistentvolumeclaims":
            return {"metadata": {"annotations": {controller.STAMP: self.stamp}}}
        status = {"podIP": f"{name}.{self.release.namespace}.pod", "phase": "Running"}
        runs = "docs-nodes" in self.secrets
        return {"metadata": {}, "spec": {"nodeName": name}, "status": status if runs else {}}

    def annotate(self, *_):
        """Waking a pod has no effect here."""

    def write_secret(self, secret, data):
        encoded = {key: base64.b64encode(text.encode()).decode() for key, text in data.items()}
        self.secrets[secret["metadata"]["name"]] = secret | {"data": encoded}
        return secret

    @property
    def cluster(self):
        return Cluster.from_secret(data_of(self.secrets["docs-cluster"]))

    def reconcile(self, **values):
        self.release = replace(self.release, **values)
        return controller.Reconciliation(self, self.release).run()


@pytest.fixture(scope="module")
def created(first):
    """The Secrets of NEW after its first step, which runs `stele cluster new`."""
    namespace = Namespace(NEW, {"identity": first.to_secret()})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(controller, "fetch_peers", lambda *_: "timed out")
        assert namespace.reconcile().action is Action.CREATE
    return namespace.secrets


@pytest.fixture
def new(created, nodes):
    namespace = Namespace(NEW, {})
    namespace.secrets = dict(created)
    return namespace


@pytest.fixture
def old(first, nodes):
    namespace = Namespace(FIRST, {"docs-cluster": first.to_secret()})
    namespace.stamp = first.stamp
    namespace.reconcile()
    return namespace


def settings_of(cluster, node, directory):
    cli._write(directory, cluster.files)
    return read_cluster_file(directory / f"{node}.stele")


def test_added_region_is_no_founder_and_computes_the_founders_first_layout(first, new, tmp_path):
    own = settings_of(new.cluster, "us-1", tmp_path / "us")
    founder = settings_of(first, "docs-1", tmp_path / "a")
    assert own.founding_region_names == ("a",)
    assert own.initial_placement == founder.initial_placement == "grouped"
    (layout,) = build_initial_rings(founder, "a").layout_versions
    assert layout in build_initial_rings(own, "us").layout_versions
    assert new.cluster.files["ca.crt"] == first.files["ca.crt"]
    assert "docs-1.stele" not in new.cluster.files


def test_controller_requests_the_addition_and_then_reports_the_rebuild(new, nodes):
    assert new.reconcile(tokens={"shop": {"allow": ["read"]}}).action is Action.ADD_REGION
    ((address, path, body),) = nodes.posted
    assert (address, path, body["copies"]) == (ALONE.host(0), "regions", 3)
    assert [(node["id"], node["joins"]) for node in body["nodes"]] == [(n, True) for n in NEW_IDS]
    nodes.members["us"], nodes.new, new.stamp = NEW_IDS, ["us"], new.cluster.stamp
    assert "region us to copy the other regions' data" in new.reconcile(tokens={}).detail
    assert len(nodes.posted) == 1


@pytest.mark.parametrize(
    ("changes", "error", "message"),
    [
        ({"reachable": False}, Transient, r"no other region is ready \(docs-0.* timed out"),
        ({"initiator": None}, Blocked, "run an earlier image"),
        ({"copies": 5}, Blocked, "factor is 5, but `nodes` is 3"),
        ({"left": ["us"]}, Blocked, "name cannot be used again"),
    ],
)
def test_controller_reports_why_a_region_cannot_be_added(new, nodes, changes, error, message):
    vars(nodes).update(changes)
    with pytest.raises(error, match=message):
        new.reconcile()
    assert not nodes.posted


def test_nodes_can_be_raised_before_the_region_is_added(new, nodes):
    nodes.copies = 4
    assert new.reconcile(nodes=4).action is Action.CREATE
    assert new.reconcile().action is Action.ADD_REGION
    assert len(nodes.posted[0][2]["nodes"]) == 4
    assert added_regions(new.cluster.operator) == {"us"}


def test_hook_does_not_hold_a_node_that_is_outside_the_cluster(nodes):
    layout = layout_of([nodes.layout_view("us", 2)], {"us"})
    assert may_stop(2, 2, layout, held=False, higher_serve=True)


@pytest.mark.parametrize("identity", ["copy", "keys", "seed"])
def test_new_region_gets_no_files_as_a_founder(first, seed, nodes, identity):
    keys = {name: first.files[name] for name in ("ca.key", "operator.stele")}
    data = {"copy": first.to_secret(), "keys": keys, "seed": seed}[identity]
    # Only a seed needs the running nodes to reveal the mistake.
    nodes.reachable = identity == "seed"
    namespace = Namespace(UNMARKED, {"identity": data})
    with pytest.raises(Blocked, match=r"set regions\.us\.added=true"):
        namespace.reconcile()
    assert list(namespace.secrets) == ["identity"]


def test_added_region_rejects_an_identity_without_the_running_nodes(seed):
    with pytest.raises(Blocked, match="copy of a running release's cluster Secret"):
        Namespace(NEW, {"identity": seed}).reconcile()


def test_lost_secret_is_never_derived_with_the_added_region_as_a_founder(new, nodes, seed):
    nodes.members, nodes.left, new.stamp = {"us": NEW_IDS}, ["a"], new.cluster.stamp
    identity = new.secrets["identity"]
    del new.secrets["docs-cluster"]
    new.write_secret({"metadata": {"name": "identity"}}, seed)
    with pytest.raises(Blocked, match=r"set regions\.us\.added=true"):
        new.reconcile(regions={"us": HOSTS["us"]}, added_regions=[])
    new.secrets["identity"] = identity
    assert new.reconcile(added_regions=["us"]).action is Action.CREATE
    assert added_regions(new.cluster.operator) == {"us"}


def test_only_remaining_region_without_its_volumes_advises_a_restore(new):
    with pytest.raises(Blocked, match="Restore into a new release"):
        new.reconcile(regions={"us": HOSTS["us"]})


def test_first_release_lists_the_region_as_added_once_the_cluster_has_it(old, nodes, tmp_path):
    assert old.cluster.regions == {"a"}
    nodes.members["us"] = NEW_IDS
    assert old.reconcile() == Step(Action.LIST_REGION, detail="us")
    settings = settings_of(old.cluster, "docs-1", tmp_path)
    assert (settings.region_names, settings.founding_region_names) == (("a", "us"), ("a",))
    assert [node.host for node in settings.region_nodes("us")] == [NEW.host(n) for n in range(3)]
    with pytest.raises(Blocked, match=r"set regions\.us\.added=true"):
        old.reconcile(added_regions=[])
    with pytest.raises(Blocked, match="stele region retire us"):
        old.reconcile(regions={})


def test_retired_release_asks_to_be_uninstalled(old, nodes):
    nodes.members, nodes.left = {"us": NEW_IDS}, ["a"]
    with pytest.raises(Blocked, match=r"Region a has left the cluster.* Uninstall"):
        old.reconcile(tokens={"shop": {"allow": ["read"]}})
    assert not nodes.posted


def test_retirement_ends_with_the_charts_steps():
    """Regression: it advised deleting the retired pods, which Kubernetes restarts."""
    advice = OfChart(HelmRelease("us", "docs")).for_retired_nodes(FIRST_IDS)
    assert "uninstall that region's release" in advice


def test_region_cannot_take_the_ids_of_the_first_releases_nodes(first):
    release = replace(FIRST, regions=HOSTS | {"docs": "other-{n}"})
    with pytest.raises(Blocked, match="no region can be named docs"):
        with_contacts(release, first.operator, "docs")
