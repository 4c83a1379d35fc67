"""Waits for findings of `stele doctor`, and follows their advice as printed."""

import json

from scripts.kubernetes.release import NAME, Object, Release, until
from scripts.kubernetes.shell import Shell, advice_in
from scripts.stage.expect import expect
from scripts.stage.report import say


def run(release: Release, *options: str) -> str:
    """Return the doctor's output, whatever its exit code."""
    has_tools = bool(release.values.get("backup"))
    pod = f"deployment/{NAME}-tools" if has_tools else f"{NAME}-0"
    script = 'stele doctor "$@" || true'
    return release.kubectl("exec", pod, "--", "sh", "-c", script, "sh", *options)


def _findings(release: Release, *codes: str) -> list[Object]:
    findings = json.loads(run(release, "--output=json") or "{}").get("findings", ())
    return [finding for finding in findings if finding["code"] in codes]


def wait_for(release: Release, *codes: str) -> Object:
    """Wait until the doctor reports one of these findings, and return it."""
    found: list[Object] = []

    def is_reported() -> bool:
        found.extend(_findings(release, *codes))
        return bool(found)

    until(f"the doctor reports {' or '.join(codes)}", is_reported)
    say(f"{found[0]['code']}: {found[0]['about']} {found[0]['what']}")
    return found[0]


def follow(release: Release, shell: Shell, *codes: str, containing: str = "") -> str:
    """Wait for a finding, run its first command that contains a text, and return the output."""
    advice = wait_for(release, *codes)["do"]
    commands = [command for command in advice_in(advice) if containing in command]
    expect(commands, f"the advice has a command with {containing!r}")
    return shell.run(commands[:1])


def wait_until_passes(release: Release, shell: Shell) -> None:
    """Wait until the doctor passes, and the follower has completed another update.

    Meanwhile, confirm copied files and lost disks with the commands that the doctor prints.
    """
    tools = ("exec", f"deployment/{NAME}-tools", "--", "stele")

    def followed_to_ms() -> int:
        nodes = json.loads(release.kubectl(*tools, "status", "--output=json"))["nodes"]
        return min(node["status"]["followed_backup"]["complete_to_ms"] or 0 for node in nodes)

    def passes() -> str:
        for finding in _findings(release, "copy", "unwiped"):
            shell.run(advice_in(finding["do"])[-1:])
        return release.kubectl(*tools, "doctor")

    until("the doctor passes", passes)
    before_ms = followed_to_ms()
    until("the backup follows", lambda: followed_to_ms() > before_ms)
    say("the doctor passes, and the backup follows")
