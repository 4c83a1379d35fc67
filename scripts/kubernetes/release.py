"""A release of the chart in a namespace of its own, and the commands that operate on it."""

import base64
import json
import secrets
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from scripts.stage.cluster import ClusterError
from scripts.stage.expect import expect
from scripts.stage.report import print_raw

TREE: Final = Path(__file__).parents[2]
#: The release's name. It differs from the chart's, so that a change of naming scheme is noticed.
NAME: Final = "docs"
TIMEOUT_S: Final = 1200
#: The applications that the workload acts as. "blog" uses the default tenant.
TOKENS: Final = {
    "blog": {"allow": ["create", "read", "delete"]},
    "shop": {"allow": ["create", "read", "delete"], "tenant": "shop"},
}
_POLL_S: Final = 2.0

Object = dict[str, Any]


@dataclass(frozen=True)
class Setup:
    """The options of ``make faults NAME=kubernetes``."""

    image: str
    later: str
    previous: str
    address: str
    s3: str
    values: Path | None
    keep: bool
    only: Sequence[str]


def until(what: str, condition: Callable[[], object]) -> None:
    """Wait for a condition; failing commands count as false. Raises ClusterError."""
    deadline_s, problem = time.monotonic() + TIMEOUT_S, ""
    while time.monotonic() < deadline_s:
        try:
            if condition():
                return
        except ClusterError as error:
            problem = f": {error}"
        time.sleep(_POLL_S)
    raise ClusterError(f"timed out waiting until {what}{problem}")


class Release:
    """A Helm release under test. Failed commands and checks raise ClusterError."""

    def __init__(self, namespace: str, setup: Setup) -> None:
        self.namespace = namespace
        self.setup = setup
        self.chart = TREE / "deploy" / "helm"
        self.values: Object = {
            "image": {"name": setup.image},
            "tokens": TOKENS,
            "redis": {"enabled": True},
        }
        #: Whether to use `helm template | kubectl apply` instead of `helm upgrade`.
        self.gitops = False
        #: The user whom all commands impersonate, if any.
        self.user = ""

    def run(self, program: str, *words: str, stdin: str | None = None) -> str:
        """Run helm or kubectl in the namespace, and return its output."""
        command = [program, f"--namespace={self.namespace}"]
        if self.user:
            command.append(f"--{'kube-as-user' if program == 'helm' else 'as'}={self.user}")
        command += words
        try:
            done = subprocess.run(
                command,
                input=stdin or "",
                capture_output=True,
                text=True,
                timeout=2 * TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise ClusterError(f"`{shlex.join(command)[:200]}` timed out") from error
        if done.returncode:
            output = f"{done.stdout[-2000:]}{done.stderr}".strip()
            raise ClusterError(f"`{shlex.join(command)[:200]}` failed: {output}")
        return done.stdout

    def kubectl(self, *words: str, stdin: str | None = None) -> str:
        return self.run("kubectl", *words, stdin=stdin)

    def get(self, *what: str) -> Object:
        found: Object = json.loads(self.kubectl("get", *what, "--output=json"))
        return found

    def create(self, kind: str, name: str, **fields: object) -> None:
        body = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
        self.kubectl("create", "--filename=-", stdin=json.dumps(body))

    def create_pod(self, name: str, command: list[str], volumes: Sequence[Object] = ()) -> None:
        """Run a command once in the tested image. Each volume is mounted at /stele/ITS_NAME."""
        container = {
            "name": name,
            "image": self.setup.image,
            "imagePullPolicy": "IfNotPresent",
            "command": command,
            "volumeMounts": [
                {"name": v["name"], "mountPath": f"/stele/{v['name']}"} for v in volumes
            ],
            "resources": {"requests": {"cpu": "10m"}, "limits": {"cpu": "1", "memory": "256Mi"}},
            "securityContext": {
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
            },
        }
        spec = {
            "containers": [container],
            "volumes": volumes,
            "restartPolicy": "Never",
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
            "terminationGracePeriodSeconds": 0,
        }
        self.create("Pod", name, spec=spec)

    def secret(self, name: str) -> dict[str, str]:
        data = self.get("secret", name)["data"]
        return {key: base64.b64decode(text).decode() for key, text in data.items()}

    def replace_secret(self, name: str, data: Mapping[str, str]) -> None:
        body = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}
        self.kubectl("replace", "--filename=-", stdin=json.dumps(body | {"stringData": data}))

    def stele(self, *words: str) -> str:
        return self.kubectl("exec", f"{NAME}-0", "--", "stele", *words)

    def put(self, content: str, *options: str) -> None:
        """Store a document with `stele put`, which reads the content from standard input."""
        script = f"printf %s {shlex.quote(content)} | {shlex.join(('stele', 'put', *options))}"
        self.kubectl("exec", f"{NAME}-0", "--", "sh", "-c", script)

    def uninstall(self, name: str = NAME) -> None:
        """Delete a release's objects, except its claims and Secrets."""
        selector = f"--selector=app.kubernetes.io/instance={name}"
        if self.gitops:
            kinds = "statefulset,deployment,cronjob,job,service,configmap,pdb,sa,role,rolebinding"
            self.kubectl("delete", kinds, selector)
        else:
            self.run("helm", "uninstall", name, "--wait")
        nodes = f"{selector},app.kubernetes.io/component=node"
        until("the nodes are gone", lambda: not self.get("pods", nodes)["items"])

    def lose_all_but_the_backup(self) -> None:
        """Uninstall the release, and delete all Secrets and the nodes' claims."""
        claims = [f"data-{pod}" for pod in self.pods()]
        self.uninstall()
        self.kubectl("delete", "secrets", "--all")
        self.kubectl("delete", "pvc", *claims)

    def complete_values(self, values: Object) -> Object:
        """Return the values with a decision on the backup. A scenario must ask for a follower."""
        if backup := values.get("backup"):
            return values | {"backup": {"follow": False} | backup}
        # The charts of earlier releases have no such value.
        return (
            values | {"backup": {"none": True}}
            if self.chart.is_relative_to(TREE / "deploy")
            else values
        )

    def submit(self, changes: Mapping[str, object], *options: str) -> None:
        """Change top-level values, and install or upgrade the release without waiting."""
        self.values |= changes
        files = [f"--values={self.setup.values}"] if self.setup.values else []
        chart = (NAME, str(self.chart), *files, "--values=-", *options)
        values = json.dumps(self.complete_values(self.values))
        if self.gitops:
            print_raw(f"$ helm template | kubectl apply  # {json.dumps(changes)}")
            manifests = self.run("helm", "template", *chart, "--skip-tests", stdin=values)
            self.kubectl("apply", "--filename=-", stdin=manifests)
        else:
            print_raw(f"$ helm upgrade --install {' '.join(options)}  # {json.dumps(changes)}")
            self.run("helm", "upgrade", "--install", *chart, stdin=values)

    def deploy(self, **changes: object) -> None:
        """Change values and wait as a pipeline would. The cluster must be complete by then."""
        if self.gitops:
            self.submit(changes)
            self.wait()
        else:
            self.submit(changes, "--wait", "--atomic", f"--timeout={TIMEOUT_S}s")
        self.check()

    def wait(self) -> None:
        self.kubectl(
            "rollout", "status", f"deployment/{NAME}-controller", f"--timeout={TIMEOUT_S}s"
        )

    @property
    def region(self) -> str:
        return str(self.values.get("region", "a"))

    def members(self) -> Object:
        """Return the layout of the release's own region."""
        views = json.loads(self.stele("layout", "--output=json"))
        layout: Object = views[self.region]["regions"][self.region]
        return layout

    def pods(self) -> dict[str, Object]:
        found = self.get("pods", "--selector=app.kubernetes.io/component=node")
        return {pod["metadata"]["name"]: pod for pod in found["items"]}

    def uids(self) -> dict[str, str]:
        return {name: pod["metadata"]["uid"] for name, pod in self.pods().items()}

    def check(self) -> None:
        """Check that pods, claims, members and token Secrets match the values right now."""
        names = {f"{NAME}-{n}" for n in range(self.values.get("nodes", 3))}
        expect(self.pods().keys() == names, f"the pods are {sorted(names)}")
        claims = {
            claim["metadata"]["name"].removeprefix("data-")
            for claim in self.get("persistentvolumeclaims")["items"]
            if claim["metadata"]["name"].startswith("data-")
            and "deletionTimestamp" not in claim["metadata"]
        }
        expect(claims == names, f"the claims are those of {sorted(names)}, not {sorted(claims)}")
        for application in self.values["tokens"]:
            self.get("secret", f"{NAME}-token-{application}")
        if "regions" not in self.values:
            layout = self.members()
            members = {member["id"] for member in layout["members"]}
            expect((layout["phase"], members) == ("stable", names), f"the members are {names}")

    def wait_until_healthy(self) -> None:
        until("`stele status` reports no problem", lambda: self.stele("status"))

    def controller_log(self) -> str:
        return self.kubectl("logs", f"deployment/{NAME}-controller")

    def wait_for_log(self, text: str) -> str:
        """Wait until the controller logs a text, and return the last line that has it."""
        until(f"the controller logs {text!r}", lambda: text in self.controller_log())
        return [line for line in self.controller_log().splitlines() if text in line][-1]

    def restart(self, pod: str, *command: str) -> None:
        """Delete a pod, by default with `kubectl delete`, and wait until its successor is ready."""
        before = self.uids()[pod]
        self.kubectl(*(command or ("delete", "pod", pod)))
        until(f"{pod} is replaced", lambda: self.uids().get(pod, before) != before)
        self.kubectl("wait", "--for=condition=ready", f"pod/{pod}", f"--timeout={TIMEOUT_S}s")

    def run_job(self, cronjob: str, *command: str) -> str:
        """Run one of the release's CronJobs now, or a command in its place, and return the log."""
        job = f"{cronjob}-{secrets.token_hex(2)}"
        create = ("create", "job", job, f"--from=cronjob/{NAME}-{cronjob}")
        if command:
            manifest = json.loads(self.kubectl(*create, "--dry-run=client", "--output=json"))
            manifest["spec"]["template"]["spec"]["containers"][0]["command"] = command
            self.kubectl("create", "--filename=-", stdin=json.dumps(manifest))
        else:
            self.kubectl(*create)
        return self.wait_for_job(job)

    def wait_for_job(self, job: str, *, fails: bool = False) -> str:
        """Wait until a Job has finished with the expected result, and return its log."""

        def outcome() -> set[str]:
            conditions = self.get("job", job)["status"].get("conditions", ())
            return {found["type"] for found in conditions} & {"Complete", "Failed"}

        until(f"the Job {job} has finished", outcome)
        # A Job that was retried has several pods.
        log = self.kubectl("logs", f"--selector=job-name={job}", "--tail=-1")
        wanted = "Failed" if fails else "Complete"
        expect(outcome() == {wanted}, f"the Job {job} is {wanted}:\n{log}")
        return log

    def remove(self) -> None:
        """Delete the namespace, and the release's objects outside it."""
        self.user = ""
        zones = [f"stele:{self.namespace}:{name}:zones" for name in (NAME, "drill")]
        zones.append(f"{self.namespace}-{NAME}-zones")
        self.kubectl("delete", "clusterrole,clusterrolebinding", *zones, "--ignore-not-found")
        self.kubectl("delete", "namespace", self.namespace, "--ignore-not-found", "--wait=false")
        # Kubernetes removes the empty namespace only minutes later.
        until("the pods are gone", lambda: not self.get("pods")["items"])


@contextmanager
def namespace(purpose: str, setup: Setup) -> Iterator[Release]:
    """Create a namespace that enforces the Pod Security level `restricted`."""
    release = Release(f"stele-{purpose}-{secrets.token_hex(2)}", setup)
    release.kubectl("create", "namespace", release.namespace)
    try:
        label = "pod-security.kubernetes.io/enforce=restricted"
        release.kubectl("label", "namespace", release.namespace, label)
        yield release
    finally:
        if not setup.keep:
            release.remove()
