"""The Helm chart's rendered manifests. ``scripts.kubernetes`` tests the chart on a cluster."""

import json
import os
import re
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from cluster.errors import EXIT_USAGE
from deploy.helm.stele_chart.controller import KEY_COPIES_VOLUME
from deploy.helm.stele_chart.release import Release
from docservice.http.server.parser import HEADER_LINE_BYTES_MAX
from kvnode.views.chart import HelmRelease
from scripts.kubernetes import runbook
from scripts.package import ROOT, run
from scripts.stage.releases import LAST_RELEASE
from tests.prometheus.deployed import alerts
from tests.support.released_tree import released_tree

# Both are development dependencies, which `make test` does not install.
kubernetes_validate = pytest.importorskip("kubernetes_validate")
yaml = pytest.importorskip("yaml")
pytestmark = pytest.mark.needs("helm")

CHART = ROOT / "deploy" / "helm"
#: Every value of chart 0.1.0 that has an effect.
RELEASED = (
    *("backup.size=1Gi", "backup.class=slow", "ingress.host=stele.example", "ingress.class=nginx"),
    *("ingress.tlsSecret=tls", "names={a.example,10.0.0.1}", "tokens.shop.allow={create,read}"),
    *("storage.class=fast", "image.pullSecrets={registry}", "nodeSelector.disk=ssd", "nodes=5"),
    *("config=[http]\ntrusted_proxies = []", "serviceMonitor.enabled=true"),
    *("serviceMonitor.labels.release=prometheus", "tolerations[0].operator=Exists"),
)
ADDED = (
    *("image.repository=example/stele", "existingSecret=identity", "tls.existingSecret=tls"),
    *("auth.jwks.configMap=keys", "region=eu", "regions.eu.namespace=prod", "redis.enabled=true"),
    *("regions.us.namespace=us", "networkPolicy.enabled=true", "prometheusRule.enabled=true"),
    *("backup.url=s3://b/new", "restore.from=s3://b/old", "s3.existingSecret=s3", "s3.region=x"),
    *("commonLabels.team=a", "commonAnnotations.note=b", "podLabels.c=d", "podAnnotations.e=f"),
    *("priorityClassName=high", "extraEnv[0].name=A", "extraEnvFrom[0].secretRef.name=env"),
    *("extraVolumes[0].name=more", "extraVolumes[0].secret.secretName=more", "jobs.podLabels.g=h"),
    *("extraVolumeMounts[0].name=more", "extraVolumeMounts[0].mountPath=/more"),
    *("livenessProbe.timeoutSeconds=9", "upgrade.finalizeFormat=5"),
    *("restore.inPlace=true", "restore.receiptsSecret=erased", "nodeKeys.secret=own-keys"),
)
#: The values with which a release that was installed without regions gains one.
GAINED = ("regions.a.namespace=prod", "regions.us.namespace=us", "regions.us.added=true")
ACCOUNTS = {"docs-node", "docs-members", "docs-backup"}


@cache
def rendered(*values, name="docs", chart=CHART):
    """Return the manifests by kind and name. Values that start with -- are options."""
    if not any(value.startswith(("backup.size", "backup.url", "backup.none")) for value in values):
        values = (*values, "backup.none=true")
    options = [value if value.startswith("--") else f"--set={value}" for value in values]
    text = run(["helm", "template", name, chart, "--namespace=prod", *options], ROOT)
    manifests = [found for found in yaml.safe_load_all(text) if found]
    by_name = {(found["kind"], found["metadata"]["name"]): found for found in manifests}
    assert len(by_name) == len(manifests)
    return by_name


def pod_specs(manifests):
    for (kind, _), manifest in manifests.items():
        spec = manifest.get("spec", {})
        spec = spec.get("jobTemplate", {"spec": spec})["spec"]
        if kind == "Pod" or "template" in spec:
            yield spec.get("template", manifest)["spec"]


def controller_release(manifests):
    spec = manifests["Deployment", "docs-controller"]["spec"]["template"]["spec"]
    env = {variable["name"]: variable.get("value") for variable in spec["containers"][0]["env"]}
    return Release(**json.loads(env["STELE_RELEASE"]))


@pytest.mark.parametrize("values", [RELEASED, ADDED], ids=["released", "added"])
@pytest.mark.parametrize("version", ["1.27", "1.34"])
def test_manifests_match_the_kubernetes_schema(values, version):
    for manifest in rendered(*values).values():
        if not manifest["apiVersion"].startswith("monitoring."):
            kubernetes_validate.validate(manifest, version, strict=True)


def test_ingress_turns_off_nginx_retries_unless_the_values_set_them():
    name = "nginx.ingress.kubernetes.io/proxy-next-upstream"
    own = "--set-json=ingress.annotations=" + json.dumps({name: "error"})
    for values, expected in (([], "off"), (["ingress.annotations=null"], "off"), ([own], "error")):
        ingress = rendered("ingress.host=a.example", *values)["Ingress", "docs"]
        assert ingress["metadata"]["annotations"][name] == expected


def ingress_settings(*values):
    annotations = rendered("ingress.host=a.example", *values)["Ingress", "docs"]["metadata"]
    return {
        name.removeprefix("nginx.ingress.kubernetes.io/"): value
        for name, value in annotations["annotations"].items()
    }


@pytest.mark.parametrize("values", [[], ["ingress.annotations=null"]])
def test_ingress_allows_the_bodies_that_the_manual_requires_and_keeps_them_off_its_disk(values):
    (size,) = set(
        re.findall(r"client_max_body_size (\w+)", (ROOT / "docs/load-balancer.md").read_text())
    )
    settings = ingress_settings(*values)
    assert settings["proxy-body-size"] == size
    assert settings["proxy-request-buffering"] == settings["proxy-buffering"] == "off"


@cache
def notes(*values):
    """Return what `helm install` prints. `helm template` omits that."""
    with TemporaryDirectory() as directory:
        # Rendering the notes as a manifest needs no Kubernetes cluster, unlike a dry run.
        chart = Path(shutil.copytree(CHART, Path(directory, "stele")))
        text = (chart / "templates/NOTES.txt").read_text()
        manifest = '{kind: Notes, metadata: {name: notes}, text: {{ include "notes" . | toJson }}}'
        template = f'{{{{- define "notes" }}}}{text}{{{{ end }}}}\n{manifest}'
        (chart / "templates/notes.yaml").write_text(template)
        return rendered(*values, chart=chart)["Notes", "notes"]["text"]


def without_namespace(text):
    return [command.replace(" -n prod", "") for command in runbook.indented_commands(text)]


def test_notes_name_the_header_limit_that_an_ingress_cannot_set():
    setting = f'large-client-header-buffers: "4 {HEADER_LINE_BYTES_MAX // 1024}k"'
    assert setting in notes("ingress.host=a.example")
    assert setting in runbook.section("Connect")
    assert setting not in notes()


def test_notes_have_the_manuals_commands_for_saving_and_restoring():
    assert without_namespace(notes())[-2:-1] == runbook.commands(runbook.SAVING)
    assert runbook.cited_sections(notes()) == [runbook.LOST_RELEASE]
    assert "get secret identity " in notes("existingSecret=identity")
    restoring = notes("backup.size=1Gi", "restore.inPlace=true")
    assert without_namespace(restoring)[-4:] == runbook.commands(runbook.LOST_VOLUMES, 3)
    assert runbook.cited_sections(restoring) == [runbook.LOST_VOLUMES]


def test_manual_and_advice_name_only_objects_that_the_chart_creates():
    manifests = rendered("backup.size=1Gi")
    names = {f"{kind.lower()}/{name}" for kind, name in manifests}
    commands = ("backup X", "backup verify X", "renew", "restart --all", "doctor")
    texts = [HelmRelease("prod", "docs").translate(command) for command in commands]
    texts += [*runbook.commands(runbook.LOST_VOLUMES), *runbook.commands(runbook.LOST_RELEASE)]
    used = set(re.findall(r"(?:cronjob|deployment|statefulset)/[\w-]+", " ".join(texts)))
    assert len(used) == 4
    assert used <= names


def test_every_pod_tells_stele_its_release_and_only_those_that_reach_the_backup_name_it():
    for spec in pod_specs(rendered(*RELEASED)):
        container = spec["containers"][0]
        env = {variable["name"]: variable.get("value") for variable in container["env"]}
        assert env["STELE_HELM_RELEASE"] == "prod/docs"
        has_backup = container["name"] in ("backup", "restore", "verify", "tools", "follower")
        assert env.get("STELE_HELM_BACKUP") == ("/backup/stele" if has_backup else None)
        if has_backup:
            assert {"name": "backup", "mountPath": "/backup"} in container["volumeMounts"]


@pytest.mark.parametrize(
    ("values", "secret"), [([], "docs-cluster"), (["existingSecret=mine"], "mine")]
)
def test_only_backup_jobs_mount_the_backup_key_and_nothing_else_of_its_secret(values, secret):
    items = [{"key": "backup.key", "path": "backup.key"}]
    for spec in pod_specs(rendered("backup.size=1Gi", *values)):
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        if spec["containers"][0]["name"] in ("backup", "restore", "verify", "tools", "follower"):
            source = volumes["operator"]["projected"]["sources"][1]
            assert source == {"secret": {"name": secret, "optional": True, "items": items}}
        else:
            assert f'"{secret}"' not in json.dumps(volumes)


@pytest.mark.parametrize("target", ["backup.size=1Gi", "backup.url=s3://b/new"])
def test_deployments_have_the_access_of_backup_jobs_and_the_follower_pauses_for_a_restore(target):
    name, values = ("Deployment", "docs-follower"), (target,)
    before, manifests = rendered(target, "backup.follow=false"), rendered(*values)
    assert name not in before
    assert manifests["StatefulSet", "docs"] == before["StatefulSet", "docs"]
    kubernetes_validate.validate(manifests[name], "1.27", strict=True)
    pods = {spec["containers"][0]["name"]: spec for spec in pod_specs(manifests)}
    job = pods["backup"]
    for pod in (pods["follower"], pods["tools"]):
        assert pod["serviceAccountName"] == job["serviceAccountName"]
        assert all(volume in pod["volumes"] for volume in job["volumes"])
        for field in ("env", "volumeMounts"):
            assert all(item in pod["containers"][0][field] for item in job["containers"][0][field])
    (follower,) = pods["follower"]["containers"]
    assert follower["command"][-1].endswith('; exec stele backup "$STELE_HELM_BACKUP" --follow')
    assert "stele_chart.follower" in follower["readinessProbe"]["exec"]["command"][-1]
    assert manifests[name]["spec"]["replicas"] == 1
    assert "--follow --take-over" in json.dumps(rendered(*values, "backup.takeOver=true")[name])
    restoring = rendered(*values, "restore.inPlace=true")
    assert restoring[name]["spec"]["replicas"] == 0
    assert restoring["Deployment", "docs-tools"]["spec"]["replicas"] == 1
    has_follower = [
        found["ConfigMap", "docs-scripts"]["data"]["has_follower"]
        for found in (before, manifests, restoring)
    ]
    assert has_follower == ["", "yes", ""]


def test_tools_pod_needs_a_backup_and_can_be_turned_off():
    name = "Deployment", "docs-tools"
    assert name not in rendered()
    assert name not in rendered(S3, "backup.tools=false")
    assert name in rendered(S3, "backup.tools=null")


@pytest.mark.parametrize("component", ["follower", "tools"])
def test_container_restarts_only_when_its_s3_key_differs_from_the_secrets(tmp_path, component):
    manifests = rendered(S3, "backup.follow=true", "s3.existingSecret=key")
    pod = manifests["Deployment", f"docs-{component}"]["spec"]["template"]["spec"]
    assert {"name": "s3-key", "mountPath": "/s3"} in pod["containers"][0]["volumeMounts"]
    probe = pod["containers"][0]["livenessProbe"]["exec"]["command"]
    probe = [word.replace("/s3/", f"{tmp_path}/") for word in probe]
    key = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "a b$*\n"}
    for name, value in key.items():
        (tmp_path / name).write_text(value)
    env = key | {"PATH": os.defpath}
    assert subprocess.run(probe, env=env, check=False).returncode == 0
    (tmp_path / "AWS_SECRET_ACCESS_KEY").write_text("rotated")
    done = subprocess.run(probe, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "rotated" not in done.stdout + done.stderr


def test_controller_of_a_rehearsal_prefers_the_machine_that_has_the_backup_volume():
    tools = rendered("backup.size=1Gi")["Deployment", "docs-tools"]["spec"]["template"]
    values = "from=/backup/stele", "existingClaim=docs-backup", "identitySecret=original"
    drill = rendered(*(f"restore.{value}" for value in values), name="drill")
    pod = drill["Deployment", "drill-controller"]["spec"]["template"]["spec"]
    (rule,) = pod["affinity"]["podAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    wanted = rule["podAffinityTerm"]["labelSelector"]["matchLabels"]
    assert wanted.items() <= tools["metadata"]["labels"].items()


def test_pods_that_mount_the_followers_volume_share_a_machine_and_keep_their_own_affinity():
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    own = f"jobs.affinity.podAffinity.{required}[0].topologyKey=zone"
    specs = pod_specs(rendered("backup.size=1Gi", "backup.follow=true", own))
    pods = {spec["containers"][0]["name"]: spec for spec in specs}
    sharers = {name for name, spec in pods.items() if "claimName" in json.dumps(spec)}
    assert {"follower", "tools"} <= sharers
    for name in sharers:
        kept, added = pods[name]["affinity"]["podAffinity"][required]
        assert (kept["topologyKey"], added["topologyKey"]) == ("zone", "kubernetes.io/hostname")
        assert set(added["labelSelector"]["matchExpressions"][0]["values"]) == sharers
    assert len(pods["controller"]["affinity"]["podAffinity"][required]) == 1


def test_no_pod_of_the_backup_volume_outlasts_its_eviction_from_a_dead_machine():
    for spec in pod_specs(rendered("backup.size=1Gi")):
        assert (spec["terminationGracePeriodSeconds"] == 0) == ("claimName" in json.dumps(spec))
    follower = rendered(S3)["Deployment", "docs-follower"]["spec"]["template"]["spec"]
    assert follower["terminationGracePeriodSeconds"] == 60


def test_release_without_a_backup_tells_the_doctor_so_and_restarts_no_node():
    without, backed_up = rendered("backup.none=true"), rendered(S3)
    region = "existingSecret=identity", "region=eu", "regions.eu.namespace=prod"
    releases = map(controller_release, (without, backed_up, rendered(*region)))
    assert [release.needs_backup for release in releases] == [False, True, None]
    assert without["StatefulSet", "docs"]["spec"] == backed_up["StatefulSet", "docs"]["spec"]
    assert ("Deployment", "docs-follower") not in without


def test_only_the_backup_is_scheduled():
    jobs = {
        name: found["spec"] for (kind, name), found in rendered(S3).items() if kind == "CronJob"
    }
    assert [name for name, spec in jobs.items() if not spec["suspend"]] == ["docs-backup"]


def test_config_hook_names_the_value_and_no_temporary_file(tmp_path):
    specs = pod_specs(rendered("config=[http]\nabsent = 1"))
    (hook,) = (spec["containers"][0] for spec in specs if spec["containers"][0]["name"] == "check")
    env = {variable["name"]: variable["value"] for variable in hook["env"]}
    env["PATH"] = f"{Path(sys.executable).parent}:{os.defpath}"
    command = [word.replace("/tmp", str(tmp_path)) for word in hook["command"]]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr[:15]) == (EXIT_USAGE, "stele: config: ")


def test_the_charts_own_storage_class_mounts_the_volumes_with_discard():
    assert not [kind for kind, _ in rendered() if kind == "StorageClass"]
    manifests = rendered("storage.provisioner=csi.example", "storage.parameters.type=fast")
    (claim,) = manifests["StatefulSet", "docs"]["spec"]["volumeClaimTemplates"]
    storage_class = manifests["StorageClass", claim["spec"]["storageClassName"]]
    kubernetes_validate.validate(storage_class, "1.34", strict=True)
    assert storage_class["mountOptions"] == ["discard"]
    for chosen, expected in (("", claim["spec"]["storageClassName"]), ("slow", "slow")):
        values = "storage.provisioner=csi.example", "backup.size=1Gi", f"backup.class={chosen}"
        backup = rendered(*values)["PersistentVolumeClaim", "docs-backup"]
        assert backup["spec"]["storageClassName"] == expected


def test_alerts_advise_only_commands_that_work_in_a_pod():
    groups = rendered(*ADDED)["PrometheusRule", "docs"]["spec"]["groups"]
    rules = [rule for group in groups for rule in group["rules"] if "alert" in rule]
    advice = {rule["alert"]: rule["annotations"]["do"] for rule in rules}
    assert list(advice) == list(alerts())
    assert advice.items() >= yaml.safe_load((CHART / "prometheus-advice.yml").read_text()).items()
    for text in advice.values():
        assert not re.search(r"`(stele (start|restart|replace|renew|logs)|journalctl)", text)
        assert not re.search(r"`stele rotate (start|finish)", text)


def test_regions_of_one_cluster_share_their_prometheus_label():
    def label(*values):
        monitor = rendered("serviceMonitor.enabled=true", *values)["ServiceMonitor", "docs"]
        rules = monitor["spec"]["endpoints"][0]["relabelings"]
        return next(rule["replacement"] for rule in rules if rule["targetLabel"] == "stele_cluster")

    assert label() == "prod/docs"
    regions = ("regions.eu.namespace=first", "regions.us.namespace=prod")
    assert label("existingSecret=identity", "region=us", *regions) == "first/docs"
    later = (*regions, "regions.eu.added=true")
    assert label("existingSecret=identity", "region=us", *later) == "prod/docs"


def test_failed_backup_keeps_its_pod_and_a_stuck_one_does_not_block_the_next():
    backup, restore = (
        rendered(*ADDED)["CronJob", f"docs-{name}"]["spec"]["jobTemplate"]["spec"]
        for name in ("backup", "restore")
    )
    pod = backup["template"]["spec"]
    assert pod["restartPolicy"] == restore["template"]["spec"]["restartPolicy"] == "Never"
    assert 0 < pod["activeDeadlineSeconds"] < backup["activeDeadlineSeconds"] < 24 * 3600
    short = rendered(S3, "backup.deadlineSeconds=60")["CronJob", "docs-backup"]["spec"]
    assert short["jobTemplate"]["spec"]["activeDeadlineSeconds"] >= 60 + 120
    assert "activeDeadlineSeconds" not in restore | restore["template"]["spec"]


def restore_command(manifests):
    job = manifests["CronJob", "docs-restore"]["spec"]["jobTemplate"]["spec"]
    return job["template"]["spec"]["containers"][0]["command"][-1].split()


def test_restore_in_place_keeps_clients_and_backups_away_and_restarts_only_the_controller():
    normal, restoring = rendered(S3), rendered(S3, "restore.inPlace=true")
    nodes = normal["StatefulSet", "docs"]["spec"]
    assert restoring["StatefulSet", "docs"]["spec"] == nodes
    assert restoring["Service", "docs-nodes"] == normal["Service", "docs-nodes"]
    assert controller_release(restoring).revision != controller_release(normal).revision
    for manifests, is_restoring in ((normal, False), (restoring, True)):
        selector = manifests["Service", "docs"]["spec"]["selector"]
        assert (selector.items() <= nodes["template"]["metadata"]["labels"].items()) != is_restoring
        assert manifests["CronJob", "docs-backup"]["spec"]["suspend"] is is_restoring
        assert restore_command(manifests)[3:] == ["--configure"] * is_restoring


@pytest.mark.parametrize(
    ("values", "expected"),
    [(["backup.size=1Gi"], {"restore"}), (ADDED, {"restore", "controller"})],
)
def test_receipts_are_mounted_and_replayed_only_in_the_pods_that_restore(values, expected):
    manifests = rendered(*values, "restore.receiptsSecret=erased")
    specs = [spec for spec in pod_specs(manifests) if '"secretName": "erased"' in json.dumps(spec)]
    containers = [spec["containers"][0] for spec in specs]
    assert {container["name"] for container in containers} == expected
    for container in containers:
        assert {"name": "receipts", "mountPath": "/receipts"} in container["volumeMounts"]
    for options in (restore_command(manifests), controller_release(manifests).restore_options):
        assert options[-1] == "--replay=/receipts/..data"


@pytest.mark.parametrize("key", [None, "{node}.keys"])
def test_only_the_nodes_mount_their_keys_and_in_a_way_that_the_kubelet_updates(key):
    manifests = rendered("nodeKeys.secret=own", f"--set-json=nodeKeys.key={json.dumps(key)}")
    (spec,) = (spec for spec in pod_specs(manifests) if '"own", "defaultMode"' in json.dumps(spec))
    (node,) = spec["containers"]
    assert {"name": "node-keys", "mountPath": "/node-keys", "readOnly": True} in node[
        "volumeMounts"
    ]
    assert controller_release(manifests).tables()["storage"] == {
        "node_keys": f"/node-keys/{key or 'node-keys'}"
    }
    assert "node-keys" not in json.dumps(rendered()["StatefulSet", "docs"])


def test_helm_lint_passes():
    run(["helm", "lint", "--strict", CHART, "--set=backup.size=1Gi"], ROOT)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (["nodes=2"], "values don't meet"),
        (["nodes=401"], "values don't meet"),
        (["rotation.finish=1"], "start the rotation first"),
        (["rotation.start=2"], "finish each rotation before"),
        (["node=5"], "values don't meet"),
        (["storage.class=a", "storage.provisioner=b"], "only one of them"),
        (["tokens.shop.allow={write}"], "values don't meet"),
        (["tokens.shop.allow={operate}", "tokens.shop.tenant=shop"], "access to all tenants"),
        (["image.tag=v2"], r"need image\.repository"),
        (["restore.from=s3://b/old"], r"needs restore\.identitySecret"),
        (["backup.none=false"], "this release has no backup"),
        (["backup.none=true", "backup.size=1Gi"], "remove one of them"),
        (
            ["backup.url=s3://b/new", "serviceAccount.create=false", "serviceAccount.name=own"],
            "every node could delete it",
        ),
        (["restore.inPlace=true"], "own backup, but there is none"),
        (["restore.receiptsSecret=erased"], "no backup to restore"),
        ([*ADDED, "backup.url=s3://b/old/"], "another cluster's backup"),
        ([*ADDED, "regions.eu.namespace=elsewhere"], "describes another release"),
        ([*ADDED, "existingSecret="], "must share one identity"),
        ([*ADDED, "regions.eu.added=true"], r"remove restore\.from"),
        ([*GAINED, "regions.us.added=false"], r"set regions\.us\.added=true"),
        ([*GAINED, "regions.1st.namespace=x", "regions.1st.added=true"], "with a letter"),
    ],
)
def test_invalid_values_are_rejected(values, message):
    with pytest.raises(AssertionError, match=message):
        rendered(*values)


def test_controller_parses_the_rendered_values():
    release = controller_release(rendered(*ADDED))
    assert release.place(1, "z", "us") == "us-1=docs-1.docs-nodes.us.svc,zone=z,region=us"
    assert release.tables().keys() == {"redis", "tls", "auth", "storage"}
    assert "docs.prod.svc.cluster.local" in release.names
    assert release.finalize_format == 5


def test_release_without_regions_gains_one_without_a_restart_or_new_node_ids():
    before, after = (rendered("networkPolicy.enabled=true", *more) for more in ((), GAINED))
    assert before["StatefulSet", "docs"]["spec"] == after["StatefulSet", "docs"]["spec"]
    peers = after["NetworkPolicy", "docs"]["spec"]["ingress"][0]["from"]
    assert peers[-1]["namespaceSelector"]["matchLabels"] == {"kubernetes.io/metadata.name": "us"}
    release = controller_release(after)
    assert (release.founders, release.added_regions) == (["a"], ["us"])
    assert release.place(1, "z") == f"{controller_release(before).place(1, 'z')},region=a"


def test_scaling_changes_the_replica_count_but_not_the_pod_template():
    before, after = (
        rendered(*RELEASED, *more)["StatefulSet", "docs"]["spec"] for more in ([], ["nodes=7"])
    )
    assert (before["replicas"], after["replicas"]) == (5, 7)
    assert before["template"] == after["template"]


def test_more_copies_and_a_rotation_restart_no_node():
    before = rendered("config=[replication]\ncopies = 1")
    after = rendered("config=[replication]\ncopies = 3  # more", "rotation.start=1")
    assert before["StatefulSet", "docs"]["spec"] == after["StatefulSet", "docs"]["spec"]
    release = controller_release(after)
    assert (release.tables(), release.rotation_start) == ({"replication": {"copies": 3}}, 1)


def test_prometheus_scrapes_the_controller_also_while_it_is_not_ready():
    manifests = rendered(*RELEASED)
    monitor = manifests["ServiceMonitor", "docs"]["spec"]
    service = manifests["Service", "docs-controller"]
    pod = manifests["Deployment", "docs-controller"]["spec"]["template"]
    assert monitor["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
    assert service["spec"]["selector"].items() <= pod["metadata"]["labels"].items()
    assert monitor["endpoints"][1]["port"] == service["spec"]["ports"][0]["name"]
    assert service["spec"]["publishNotReadyAddresses"]


def test_helm_upgrade_does_not_modify_existing_jobs_or_pods_or_the_mounted_config_map():
    before, after = rendered(*RELEASED), rendered(*RELEASED, "image.name=b", "config=[log]")
    for kind, name in before.keys() & after.keys():
        if kind in ("Job", "Pod") or name == "docs-scripts":
            assert before[kind, name] == after[kind, name]
    volumes = before["StatefulSet", "docs"]["spec"]["template"]["spec"]["volumes"]
    assert [v["configMap"]["name"] for v in volumes if "configMap" in v] == ["docs-scripts"]


def test_immutable_statefulset_fields_are_unchanged_since_the_first_chart_version():
    spec = rendered(*ADDED)["StatefulSet", "docs"]["spec"]
    labels = {"app.kubernetes.io/name": "stele", "app.kubernetes.io/instance": "docs"}
    assert spec["selector"] == {"matchLabels": {**labels, "app.kubernetes.io/component": "node"}}
    assert spec["volumeClaimTemplates"][0]["metadata"] == {"name": "data", "labels": labels}
    assert (spec["serviceName"], spec["podManagementPolicy"]) == ("docs-nodes", "Parallel")


def test_pods_use_the_accounts_of_the_release():
    specs = [spec for spec in pod_specs(rendered(*RELEASED)) if "serviceAccountName" in spec]
    assert {spec["serviceAccountName"] for spec in specs} == ACCOUNTS


S3 = "backup.url=s3://b/new"
OWN = ("serviceAccount.create=false", "serviceAccount.name=own")


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        (["backup.size=1Gi"], "docs-backup"),
        ([S3, "s3.existingSecret=s3"], "docs-backup"),
        ([S3, "backup.serviceAccount.annotations.role=r"], "docs-backup"),
        ([S3, "backup.serviceAccount.create=true"], "docs-backup"),
        ([S3, "backup.serviceAccount.name=mine"], "mine"),
        ([S3, *OWN, "backup.serviceAccount.name=mine"], "mine"),
        ([S3, *OWN, "backup.serviceAccount.annotations.role=r"], "docs-backup"),
        ([S3, "serviceAccount.annotations.role=r"], "docs-backup"),
        ([S3, "backup.serviceAccount=null"], "docs-backup"),
        ([S3, "s3.existingSecret=s3", *OWN], "own"),
    ],
)
def test_backup_and_restore_jobs_have_no_role_in_common_with_the_nodes(values, expected):
    manifests = rendered(*values)
    jobs = {key: found for key, found in manifests.items() if key[0] == "CronJob"}
    assert [spec["serviceAccountName"] for spec in pod_specs(jobs)] == [expected] * 3
    assert (("ServiceAccount", "docs-backup") in manifests) == (expected == "docs-backup")
    bindings = [found["subjects"] for found in manifests.values() if "subjects" in found]
    assert "docs-backup" not in json.dumps(bindings)


def test_nodes_get_neither_the_role_for_backups_nor_the_role_for_restores():
    roles = (f"{job}.serviceAccount.annotations.role={job}" for job in ("backup", "restore"))
    assert {
        name: found["metadata"].get("annotations")
        for (kind, name), found in rendered(S3, *roles).items()
        if kind == "ServiceAccount"
    } == {"docs-node": None, "docs-backup": {"role": "backup"}, "docs-members": {"role": "restore"}}


def test_helm_upgrade_can_reuse_the_values_of_the_last_release(tmp_path):
    """`helm upgrade --reuse-values` renders with the installed chart's values.yaml."""
    chart = shutil.copytree(CHART, tmp_path / "stele")
    released = released_tree(LAST_RELEASE.commit, tmp_path, "deploy/helm/values.yaml")
    shutil.copy(released / "deploy/helm/values.yaml", chart)
    assert rendered(*RELEASED, chart=chart) == rendered(*RELEASED, "backup.follow=false")


def test_all_containers_have_resource_limits_and_a_job_mounts_the_backup_volume():
    specs = list(pod_specs(rendered(*RELEASED)))
    for spec in specs:
        for container in (*spec["containers"], *spec.get("initContainers", ())):
            assert container["resources"].keys() == {"requests", "limits"}
    jobs = {key: found for key, found in rendered(*RELEASED).items() if key[0] == "Job"}
    assert '"claimName": "docs-backup"' in json.dumps(list(pod_specs(jobs)))


def test_permissions_are_limited_to_the_release():
    manifests = rendered("rbac.clusterRole=false", "--api-versions=security.openshift.io/v1")
    assert not [kind for kind, _ in manifests if kind.startswith("Cluster")]
    for rule in (rule for found in manifests.values() for rule in found.get("rules", ())):
        if rule["verbs"] != ["create"]:
            assert rule["resourceNames"]
            assert all("docs" in name for name in rule["resourceNames"])
        if "delete" in rule["verbs"]:
            assert "data-docs-2" not in rule["resourceNames"]
    assert not [spec for spec in pod_specs(manifests) if "runAsUser" in spec["securityContext"]]


@pytest.mark.parametrize("name", ["x" * 53, "1.st"])
def test_any_release_name_gives_valid_object_names(name):
    for kind, object_name in rendered(*RELEASED, name=name):
        if not kind.startswith("Cluster"):
            assert len(object_name) <= (52 if kind in ("CronJob", "StatefulSet") else 63)
            assert object_name[0].isalpha()
            assert "." not in object_name


def test_subchart_object_names_have_the_stele_suffix(tmp_path):
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: shop, version: 1.0.0}")
    shutil.copytree(CHART, tmp_path / "charts" / "stele")
    manifests = rendered("stele.backup.none=true", chart=tmp_path)
    assert all("docs-stele" in name for _, name in manifests)


def test_controller_keeps_its_keys_in_memory_during_a_restore():
    spec = rendered(*ADDED)["Deployment", "docs-controller"]["spec"]["template"]["spec"]
    mounts = {mount["mountPath"]: mount["name"] for mount in spec["containers"][0]["volumeMounts"]}
    volumes = {volume["name"]: volume.get("emptyDir") for volume in spec["volumes"]}
    assert volumes[mounts[str(KEY_COPIES_VOLUME)]] == {"medium": "Memory"}
    assert volumes[mounts["/tmp"]] == {}
