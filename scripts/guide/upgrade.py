"""A host that the last release has installed is upgraded and rolled back, and keeps its data."""

import shutil
import sys
from pathlib import Path
from typing import Final

from cluster.deployment.paths import KEYS_DIRECTORY
from scripts.guide import faults, story
from scripts.guide.machines import Machine
from scripts.guide.setting import FIRST, Setting
from scripts.package import ROOT, run
from scripts.stage.cluster import wait_until
from scripts.stage.expect import expect
from scripts.stage.releases import LAST_RELEASE
from scripts.stage.report import print_raw

_OLD: Final = "python3 earlier.pyz"
_NEW: Final = "python3 stele.pyz"
#: Prints the libraries of Python packages that the service has loaded, but that are gone.
_LIST_LOST_FILES: Final = """
    grep 'site-packages.*(deleted)' /proc/$(systemctl show --value -p MainPID stele)/maps || true
"""
_CHECKSUMS: Final = "cd /var/lib/stele; sha256sum cluster.secret *.key cluster.credentials/ca.*"
#: Kills the service before each change of a file that its move of the keys has not reached yet.
_KILLER: Final = """
import os, sys, traceback

def kill(event, arguments):
    changes = "open", "os.mkdir", "os.rename", "os.symlink", "os.remove", "os.rmdir"
    if event in changes and "/stele/" in str(arguments[0]) and arguments[1] != "r":
        if any(frame.f_code.co_name == "move_keys" for frame, _ in traceback.walk_stack(None)):
            step = f"{event} {arguments[0]}".replace("/", "_")
            if step not in os.listdir("/var/log/stele"):
                os.mkfifo(f"/var/log/stele/{step}")
                os.kill(os.getpid(), 9)

if "serve" in sys.orig_argv and "INVOCATION_ID" in os.environ:
    sys.addaudithook(kill)
"""
_KILLS_MIN: Final = 20
_KILLS_TIMEOUT_S: Final = 900.0


def upgrade_last_release(setting: Setting) -> None:
    """Go back and forth with ``install``, and with the command that only replaces the program."""
    host = _install_last_release(setting)
    old_version = host.run("stele --version")

    def check(stage: str, *, is_old: bool) -> None:
        version = host.run("stele --version")
        expect((version == old_version) == is_old, f"after the {stage}, the program is {version}")
        setting.check_application(stage)

    faults.expect_no_change(host, f"{_NEW} install --port 9090", "Pass --port 8080")
    check("rejected upgrade", is_old=True)

    (upgrade,) = setting.guide("one-host.md", "Upgrade and repair")
    with setting.load():
        story.run_without_warnings(host, upgrade)
    check("upgrade", is_old=False)
    story.check_copy_of_data(setting, host)
    story.check_timers(host)

    host.run(f"{_OLD} install")
    check("rollback", is_old=True)
    story.check_timers(host)

    host.run(f"{_NEW} /opt/stele")
    lost = host.run(_LIST_LOST_FILES)
    expect(not lost, f"the running service keeps its modules:\n{lost}")
    check("replacement of the program", is_old=False)
    _restart(host)
    check("restart", is_old=False)

    host.run(f"{_OLD} /opt/stele")
    _restart(host)
    check("rollback of the program", is_old=True)

    faults.kill_at_each_step(host, upgrade)
    check("killed upgrade", is_old=False)
    host.run("test ! -e /opt/stele/lib/python3.11")
    story.grow(setting, host)
    story.check_timers(host)


def upgrade_grown_cluster(setting: Setting) -> None:
    """Upgrade three hosts of the last release in turn, under load. The first one's keys move."""
    first = _install_last_release(setting)
    earlier = setting.supplies._replace(installer=_earlier_installer(setting.supplies.cache))
    current, setting.supplies = setting.supplies, earlier
    hosts = [first, *story.grow(setting, first)]
    setting.supplies = current
    before = first.run(_CHECKSUMS)
    (upgrade,) = setting.guide("one-host.md", "Upgrade and repair")
    with setting.load(*(host.address for host in hosts)):
        for host in reversed(hosts):
            shutil.copy(current.installer, host.path("/root/stele.pyz"))
            story.run_without_warnings(host, upgrade)
    expect(first.run(_CHECKSUMS) == before, "the first host has the same keys")
    story.check_copy_of_data(setting, first)
    story.run_without_warnings(first, "stele renew; stele stop a1; stele start a1; stele logs a1")
    story.check_timers(first)
    setting.check_application("upgrade of three hosts")


def kill_move_of_keys(setting: Setting) -> None:
    """The upgraded service is killed at each step of that move, and systemd restarts it."""
    host = _install_last_release(setting)
    before = host.run(_CHECKSUMS)
    packages = host.run(f"""
        {_NEW} /opt/stele > /dev/null
        mkdir -p /etc/systemd/system/stele.service.d
        printf '[Service]\\nRestartSec=0\\n' > /etc/systemd/system/stele.service.d/quick.conf
        echo /opt/stele/lib/python3.*/site-packages | xargs realpath | tail -1
    """).split()[-1]
    host.path(f"{packages}/killer.py").write_text(_KILLER)
    host.path(f"{packages}/killer.pth").write_text("import killer\n")
    printed = " ".join(host.run("stele install", exit_code=1).split())
    expect("the service has exited" in printed, f"the installation notices the kill: {printed}")

    def serves() -> bool:
        expect(host.run(_CHECKSUMS) == before, "each path leads to its key at all times")
        return not host.try_run("exec 3<>/dev/tcp/127.0.0.1/8080").returncode

    wait_until(serves, _KILLS_TIMEOUT_S)
    kills = int(host.run("find /var/log/stele -type p | wc -l"))
    expect(kills >= _KILLS_MIN, f"the service was killed {kills} times")
    print_raw(f"  the keys have moved after {kills} kills")
    host.run(f"rm {packages}/killer.*; stele install")
    expect(host.run(_CHECKSUMS) == before, "the host has the same keys")
    expect("earlier" not in host.run(f"ls -A {KEYS_DIRECTORY}"), "no key was taken for another")
    setting.check_application("killed move")
    story.check_copy_of_data(setting, host)
    story.check_timers(host)


def _install_last_release(setting: Setting) -> Machine:
    host = setting.new_host("first", FIRST)
    shutil.copy(_earlier_installer(setting.supplies.cache), host.path("/root/earlier.pyz"))
    (install,) = setting.guide("one-host.md", "Install")
    host.run(install.replace(_NEW, _OLD))
    host.run("\n".join(setting.guide("one-host.md", "Store and erase data")))
    setting.set_up_application(host)
    setting.check_application("last release")
    return host


def _restart(host: Machine) -> None:
    host.run("systemctl restart stele")
    story.wait_until_healthy(host)


def _earlier_installer(cache: Path) -> Path:
    commit = LAST_RELEASE.commit
    installer = cache / f"stele-{commit}.pyz"
    if not installer.exists():
        (tree := cache / commit).mkdir(exist_ok=True)
        run(["git", "archive", "--output", tree / "tree.tar", commit], ROOT)
        run(["tar", "--extract", "--file", "tree.tar"], tree)
        run([sys.executable, "-m", "scripts.package"], tree)
        (tree / "dist" / "stele.pyz").rename(installer)
        shutil.rmtree(tree)
    return installer
