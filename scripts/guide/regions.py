"""One host grows to three and gains a distant region. The first region is then lost."""

import re
import shutil
import time
from typing import Final

from scripts.guide import story
from scripts.guide.machines import Machine
from scripts.guide.setting import FIRST, Setting
from scripts.package import ROOT
from scripts.stage.cluster import wait_until
from scripts.stage.expect import expect
from scripts.stage.report import print_raw

_PAGE: Final = "regions.md"
_ROUND_TRIP_MS: Final = 50
#: The addresses that the manual uses.
_NEW_HOSTS: Final = ("10.0.0.11", "10.0.0.12", "10.0.0.13")
_BACKUP_HOST: Final = "10.0.0.9"
_FOLLOWER_TIMEOUT_S: Final = 120.0


def add_region_and_lose_first(setting: Setting) -> None:
    """The new region alone must have all that the first one had shipped."""
    first = story.install_first_host(setting)
    old_hosts = [first, *story.grow(setting, first)]
    first.run("stele config set documents.content_bytes_max 4096")
    revoked = first.run("stele token new former --tenant shop 2> /dev/null")
    (setting.office / "revoked.token").write_text(revoked)
    first.run("stele token revoke former")
    setting.check_application("remember")

    far = setting.add_distant_network(_ROUND_TRIP_MS)
    new_hosts = [setting.new_host(f"far{at[-1]}", at, net=far) for at in _NEW_HOSTS]
    _check_round_trip(first, _NEW_HOSTS[0])
    with setting.load(*(host.address for host in old_hosts)):
        _add_region(setting, first)
    setting.check_application("new region", *_NEW_HOSTS)
    story.check_timers(first)
    (save,) = setting.guide(_PAGE, "The first host's region")
    first.run(save)
    operator = new_hosts[0]
    first.run(f"scp -rp prod {operator.address}:")

    for host in old_hosts:
        host.power_off()
    printed = operator.run("stele status", exit_code=1)
    expect("region a" in printed, f"a node's own file shows the loss:\n{printed}")
    _give_up_first_region(setting, operator)
    _set_up_backup_host(setting.new_host("backup", _BACKUP_HOST, net=far), operator)
    setting.check_application("recall", *_NEW_HOSTS)
    setting.check_application("loss of the first region", *_NEW_HOSTS)
    story.run_without_warnings(operator, "stele --cluster prod renew")
    story.wait_until_healthy(operator, "--cluster prod")


def _check_round_trip(host: Machine, address: str) -> None:
    connect = f"socket.create_connection(('{address}', 22)).close()"
    measure = f"import socket, timeit; print(min(timeit.repeat(lambda: {connect}, number=1)))"
    round_trip_ms = 1000 * float(host.run(f'python3 -c "{measure}"'))
    expect(round_trip_ms >= _ROUND_TRIP_MS, f"the regions are distant: {round_trip_ms:.0f} ms")
    print_raw(f"  a round trip between the regions takes {round_trip_ms:.0f} ms")


def _add_region(setting: Setting, first: Machine) -> None:
    """Run the guide's command, and paste the commands that it prints into a second terminal."""
    (add,) = setting.guide(_PAGE, "Adding a region")
    lines, started_s = [], time.monotonic()
    with first.start(add) as command:
        assert command.stdout is not None
        try:
            for line in command.stdout:
                lines.append(line)
                if line.startswith("  "):
                    story.run_without_warnings(first, line)
                    started_s = time.monotonic()
        except BaseException:
            command.kill()
            raise
    printed = "".join(lines)
    expect(not command.returncode and "stele:" not in printed, f"{add} succeeds:\n{printed}")
    print_raw(f"  region b served {time.monotonic() - started_s:.0f} s after its installation")


def _give_up_first_region(setting: Setting, operator: Machine) -> None:
    (commands,) = setting.guide(_PAGE, "Without the first host")
    story.run_without_warnings(operator, commands)
    printed = operator.run("stele --cluster prod status")
    expect(f"{FIRST}:" not in printed, f"only region b is left:\n{printed}")


def _set_up_backup_host(host: Machine, operator: Machine) -> None:
    page = (ROOT / "docs/reference/clusters.md").read_text(encoding="utf-8")
    section = page.partition("## The backup host\n")[2].partition("\n## ")[0]
    copy, install = re.findall(r"(?m)(?:^    .*\n)+", section)
    operator.path("/root/dist").mkdir()
    shutil.move(operator.path("/root/stele.pyz"), operator.path("/root/dist"))
    operator.run(copy)
    host.run(install)
    log = "journalctl --unit=stele-follower --output=cat"
    try:
        wait_until(lambda: "follows the cluster" in host.run(log), _FOLLOWER_TIMEOUT_S)
    finally:
        story.run_without_warnings(host, log)
