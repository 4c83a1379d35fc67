"""The scenario that checks what operators see when the controller or a backup fails."""

import json
from functools import partial
from typing import Final

from scripts.kubernetes import clients
from scripts.kubernetes.lifecycle import succeeded
from scripts.kubernetes.release import NAME, TOKENS, Release, Setup, namespace, until
from scripts.stage.expect import expect
from scripts.stage.play import LoadMonitor
from scripts.stage.report import say

_SCRAPE: Final = """
import ssl, sys, urllib.request as web
context = ssl.create_default_context(cafile="/stele/shop/ca.crt")
token = sys.stdin.read()
request = web.Request(sys.argv[1], headers={"Authorization": f"Bearer {token}"} if token else {})
print(web.urlopen(request, context=context, timeout=10).read().decode())
"""


def _metric(release: Release, origin: str, name: str, token: str = "") -> float:
    lines = clients.python(release, _SCRAPE, f"{origin}/metrics", stdin=token).splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


def _controller_health(release: Release) -> tuple[bool, float]:
    """Return whether the controller is ready, and the metric that its alert reads."""
    (pod,) = release.get("pods", "--selector=app.kubernetes.io/component=controller")["items"]
    address = pod["status"]["podIP"]
    origin = f"http://[{address}]:8080" if ":" in address else f"http://{address}:8080"
    failing = _metric(release, origin, "stele_controller_failing")
    return pod["status"]["containerStatuses"][0]["ready"], failing


def _fail_controller(release: Release) -> None:
    role = f"role/{NAME}-members"
    rules = release.get(role)["rules"]
    reduced = [rule for rule in rules if rule["resources"] != ["pods"]]
    release.kubectl("patch", role, f"--patch={json.dumps({'rules': reduced})}")
    until("the controller reports a failure", lambda: _controller_health(release) == (False, 1))
    events = release.kubectl("events", f"--for=statefulset/{NAME}", "--types=Warning")
    expect("Retrying" in events and "forbidden" in events, f"an Event has the cause: {events}")
    release.kubectl("patch", role, f"--patch={json.dumps({'rules': rules})}")
    until("the controller recovers", lambda: _controller_health(release) == (True, 0))


def _last_backup_s(release: Release) -> float:
    token = release.secret(f"{NAME}-token-scraper")["token"]
    origins = (
        f"https://{pod}.{NAME}-nodes.{release.namespace}.svc:10000" for pod in release.pods()
    )
    name = "stele_last_backup_timestamp_seconds"
    return max(_metric(release, origin, name, token) for origin in origins)


def _fail_backup(release: Release, job: str, prefix: str, logged: str) -> None:
    """Run the backup Job with shell commands before its own, which make it fail."""
    spec = release.get("cronjob", f"{NAME}-backup")["spec"]["jobTemplate"]["spec"]
    command = spec["template"]["spec"]["containers"][0]["command"]
    command[-1] = f"{prefix}; {command[-1]}"
    release.create("Job", job, apiVersion="batch/v1", spec=spec)
    release.kubectl("wait", "--for=condition=failed", f"job/{job}", "--timeout=300s")
    log = release.kubectl("logs", f"--selector=job-name={job}")
    expect(logged in log, f"the log of the failed Job is kept: {log!r}")
    expect(_last_backup_s(release) == 0, "the nodes report that there is no backup")


def _back_up(release: Release) -> None:
    release.run_job("backup")
    until("the nodes report the backup", lambda: _last_backup_s(release) > 0)


def monitoring(setup: Setup) -> bool:
    """Make the controller fail, and let one backup fail, one hang and one succeed."""
    with namespace("monitoring", setup) as release:
        release.deploy(
            backup={"size": "1Gi", "deadlineSeconds": 60},
            tokens=TOKENS | {"scraper": {"allow": ["metrics"]}},
        )
        say("installed")
        with clients.inside(release) as load:
            monitor, fail = LoadMonitor({"inside": load}), partial(_fail_backup, release)
            monitor.run_step("controller fails", partial(_fail_controller, release))
            monitor.run_step(
                "backup fails", partial(fail, "fails", "STELE_HELM_BACKUP=/absent", "/absent")
            )
            monitor.run_step("backup hangs", partial(fail, "hangs", "echo hung; sleep 999", "hung"))
            monitor.run_step("backup", partial(_back_up, release))
            return succeeded(monitor)
