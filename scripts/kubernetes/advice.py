"""A scenario that runs the commands that the chart's notes, nodes, Jobs and controller print."""

from scripts.kubernetes import doctor, runbook
from scripts.kubernetes.lifecycle import expect_failure
from scripts.kubernetes.release import NAME, Release, Setup, namespace, until
from scripts.kubernetes.shell import Shell, advice_in, operator_shell
from scripts.stage.expect import expect


def _follow_notes(release: Release, shell: Shell) -> str:
    return shell.run(runbook.indented_commands(release.run("helm", "get", "notes", NAME)))


def _follow_doctor(release: Release, shell: Shell) -> None:
    """Leave a cluster without a backup and with a pending restart, and let doctor fix both."""
    release.stele("config", "set", "lifecycle.tombstone_retention_s", str(40 * 86_400))
    until("doctor advises a backup", lambda: "stele backup" in doctor.run(release))
    shell.run(advice_in(doctor.run(release)))
    until("doctor has no more advice", lambda: not runbook.suggested_commands(doctor.run(release)))


def _lose_secret(release: Release, shell: Shell) -> None:
    release.kubectl("delete", "secret", f"{NAME}-cluster")
    shell.run(advice_in(release.wait_for_log(f"The Secret {NAME}-cluster is missing")))
    release.wait()


def _restore_in_place(release: Release, shell: Shell) -> None:
    """Restore as the notes advise, and replay a receipt as the restore's log advises."""
    release.deploy(restore={"inPlace": True})
    _follow_notes(release, shell)
    (replay,) = advice_in(release.wait_for_job("restore-all"))
    receipt = release.stele("erase", "--key=erased", "--output=json")
    (shell.directory / "FILE").write_text(receipt)
    backup = [found for found in advice_in(shell.run([replay])) if "stele backup" in found]
    expect(backup, "the receipt advises a backup")
    release.run_job("verify")


def _restore_into_new_release(release: Release, shell: Shell) -> None:
    """Let the controller restore the backup, and run the commands in its log."""
    release.lose_all_but_the_backup()
    shell.run(runbook.commands(runbook.NEW_RELEASE)[:1], in_namespace=True)
    source = {"from": "/backup/stele", "existingClaim": f"{NAME}-backup"}
    release.deploy(backup={}, restore=source | {"identitySecret": "original"})
    suggested = advice_in(release.controller_log())
    expect(len(suggested) == 2, f"the log advises a replay and a restart, not {suggested}")
    shell.run(suggested)
    expect(release.stele("get", "--key=kept").strip() == "kept", "the documents are restored")
    expect_failure(lambda: release.stele("get", "--key=erased"), "erased")


def advice(setup: Setup) -> bool:
    """Install a release, and operate it only by what it prints."""
    with namespace("advice", setup) as release, operator_shell(release) as shell:
        release.submit({"backup": {"size": "1Gi"}})
        _follow_notes(release, shell)
        release.run("helm", "test", NAME)
        release.run_job("backup")
        release.stele("doctor")
        for key in ("kept", "erased"):
            release.put(key, f"--key={key}")
        _follow_doctor(release, shell)
        _lose_secret(release, shell)
        _restore_in_place(release, shell)
        _restore_into_new_release(release, shell)
        return True
