"""One application's way through the guide. It keeps its token, its CA and its data throughout."""

import re
import shlex
from pathlib import Path
from typing import Final

import jwt

from cluster.deployment.paths import KEYS_DIRECTORY
from cluster.install.users import DEFAULT_UID
from scripts.guide.machines import Machine
from scripts.guide.setting import FIRST, TOKEN_FILE, Setting
from scripts.stage.cluster import wait_until
from scripts.stage.expect import expect

_PAGE: Final = "one-host.md"
_GROWING_PAGE: Final = "three-hosts.md"
_PEERS: Final = ("10.0.0.2", "10.0.0.3")
_HEALTHY_TIMEOUT_S: Final = 300.0
#: A warning of a command, or a finding of the doctor that is more than a note.
_WARNING_PATTERN: Final = re.compile(r"(?mi)^(?:stele:|warning|critical).*")
#: This applies after ``take_service_uid``.
_OTHER_UID_WARNING: Final = "the old host had another user id"


def follow_guide(setting: Setting) -> None:
    """Install a host, test its timers, repair and restore it, grow it, replace it, and lose all."""
    host = install_first_host(setting)
    check_copy_of_data(setting, host)
    check_timers(host)
    _check_failed_night(setting, host)
    setting.check_application("timers")

    # A system upgrade replaces the host's Python.
    host.run("""
        for part in bin lib; do mkdir $part; mv /usr/$part/python3* $part; done
        stele install
        for part in bin lib; do mv $part/* /usr/$part; done
    """)
    setting.check_application("system upgrade")

    (upgrade,) = setting.guide(_PAGE, "Upgrade and repair")
    host.run("rm -r /opt/stele/lib; ! stele --version")
    run_without_warnings(host, upgrade.replace("stele.pyz", "/opt/stele/stele.pyz"))
    setting.check_application("repair")

    host.power_off()
    host = _restore(setting)
    check_timers(host)

    second, third = grow(setting, host)
    check_timers(host)
    # A rolling upgrade goes on only once the node is back.
    printed = run_without_warnings(second, "stele install")
    expect("and is ready" in printed, "an upgraded host is ready again")

    host.power_off()
    for peer in (second, third):
        _check_without_first_host(peer)
    for lost in (_replace_first_host(setting, second), second, third):
        lost.power_off()
    _restore_after_loss_of_all(setting)


def run_without_warnings(host: Machine, script: str, *applicable: str) -> str:
    """Run a script, and return its output. Any warning must have one of the applicable texts."""
    printed = host.run(script)
    for warning in _WARNING_PATTERN.findall(printed):
        expect(any(text in warning for text in applicable), f"{script} does not warn: {warning}")
    return printed


def install_first_host(setting: Setting) -> Machine:
    host = setting.new_host("first", FIRST)
    (install,) = setting.guide(_PAGE, "Install")
    run_without_warnings(host, setting.with_credentials(install))
    setting.save_files(host)
    run_without_warnings(host, "\n".join(setting.guide(_PAGE, "Store and erase data")))
    setting.set_up_application(host)
    setting.check_application("installation")
    return host


def check_copy_of_data(setting: Setting, host: Machine) -> None:
    """On a machine without the host's keys, its data opens neither a document nor the backup."""
    search = "echo -n '1 Elm Street' | stele audit"
    expect("Found the text" in host.run(f"{search} /var/lib/stele/nodes/a1", 1), "the audit works")
    # In this mount namespace, the keys' directory is empty.
    elsewhere = f"""
        mount -t tmpfs empty {KEYS_DIRECTORY}
        stele --cluster copy backup verify {setting.target} --backup-key copy/recovery.key
        {search} copy/nodes/a1 --cluster copy
        grep -rlE 'AGE-SECRET-KEY|PRIVATE KEY|'"$1" copy
    """
    printed = host.run(f"""
        pid=$(systemctl show --value --property=MainPID stele); trap "kill -CONT $pid" EXIT
        kill -STOP $pid; cp -a /var/lib/stele copy; kill -CONT $pid
        secret=$(grep -oE '[0-9a-f]{{64}}' {KEYS_DIRECTORY}/cluster.secret)
        unshare --mount bash -c {shlex.quote(elsewhere)} - "$secret" || echo "grep exited with $?"
        rm -r copy
    """)
    words = " ".join(printed.split())
    for text in ("cannot read the backup key", "lacks the node key", "grep exited with 1"):
        expect(text in words and "Found the text" not in words, f"{text}:\n{printed}")


def wait_until_healthy(host: Machine, options: str = "") -> None:
    doctor = f"stele doctor {options}"
    try:
        wait_until(lambda: not host.try_run(doctor).returncode, _HEALTHY_TIMEOUT_S)
    finally:
        host.run(doctor)


def check_timers(host: Machine) -> None:
    """Run both jobs as their timers would. A token that lasts for seconds is soon due."""
    wait_until_healthy(host)
    brief = f"{TOKEN_FILE}-brief"
    run_without_warnings(
        host,
        f"""
        systemctl is-active stele-check.timer; systemctl is-active stele-tokens.timer
        systemctl start stele-check
        stele token new brief --tenant shop --days 0.0001 --file {brief}
        chown nobody {brief}; cp {brief} before
        while cmp {brief} before; do
          sleep 3; systemctl start stele-tokens; [ $SECONDS -lt 90 ]
        done
        test "$(stat -c %U {brief})" = nobody
        rm {brief}; stele token revoke brief
        test -z "$(systemctl --failed --no-legend)"
    """,
    )


def _check_failed_night(setting: Setting, host: Machine) -> None:
    """A failed check shows in both places, and the doctor still knows it after a reboot."""
    host.run("""
        systemctl stop stele
        if systemctl start stele-check; then exit 1; fi
        systemctl --failed | grep stele-check
        systemctl start stele
    """)
    host.power_off(is_clean=True)
    host.boot()
    setting.check_application("reboot")
    advice = "systemctl start stele-check"
    expect(advice in host.run("stele doctor", exit_code=1), "the doctor reports the failed check")
    wait_until(lambda: not host.try_run(advice).returncode, _HEALTHY_TIMEOUT_S)
    host.run("stele doctor")


def take_service_uid(host: Machine) -> None:
    """Make the service's user get another id than it has on the other hosts."""
    host.run(f"useradd --system --uid={DEFAULT_UID} other")


def _restore(setting: Setting) -> Machine:
    host = setting.new_host("restored", FIRST, "recovery.key", "ca.key")
    take_service_uid(host)
    restore, check = setting.guide(_PAGE, "Restore after a loss")
    run_without_warnings(host, setting.with_credentials(restore), _OTHER_UID_WARNING)
    setting.check_application("restore")
    example = setting.guide(_PAGE, "Store and erase data")[0]
    post = example[example.index("post() {") : example.index("\n}\n") + 3]
    printed = run_without_warnings(host, post + check)
    expect("1 Elm Street" in printed and "2 Oak Street" not in printed, f"only user-1: {printed}")
    return host


def grow(setting: Setting, first: Machine) -> list[Machine]:
    """Add two hosts while the application keeps calling the first one. Returns those hosts."""
    hosts = [setting.new_host(f"joined{address[-1]}", address) for address in _PEERS]
    add, install = setting.guide(_GROWING_PAGE, "Add two hosts")
    # The guide's reader opens a second terminal once the files are there.
    wait = "until [ -e /var/lib/stele/cluster.credentials/a3.stele ]; do kill -0 $!; sleep 1; done"
    with setting.load():
        printed = run_without_warnings(first, f"{add.strip()} &\n{wait}\n{install}\nwait $!")
    expect("keeps 3 copies" in printed, f"the cluster has three copies:\n{printed}")
    setting.check_application("growth", *_PEERS)
    return hosts


def _check_without_first_host(peer: Machine) -> None:
    for command in ("stele status", "stele doctor"):
        printed = peer.run(command, exit_code=1)
        is_clear = "a1" in printed and not re.search("stele:|barred|-unread|Traceback", printed)
        expect(is_clear, f"`{command}` reports the first host on {peer.name}:\n{printed}")


def _replace_first_host(setting: Setting, peer: Machine) -> Machine:
    """The new host has another address. The others serve meanwhile, and report the loss."""
    setting.check_application("without backup", FIRST, *_PEERS)
    report = "journalctl --unit=stele --output=cat | grep -c backup.lagging"
    wait_until(lambda: not peer.try_run(report).returncode, _HEALTHY_TIMEOUT_S)
    host = setting.new_host("replacement", "10.0.0.4", "recovery.key", "ca.key")
    replace, confirm = setting.guide(_GROWING_PAGE, "Replace the first host")
    run_without_warnings(host, setting.with_credentials(replace) + confirm)
    setting.check_application("replacement", host.address)
    check_timers(host)
    _check_token_file(setting, host)
    host.power_off(is_clean=True)
    host.boot()
    wait_until_healthy(host)
    setting.check_application("second reboot", host.address, *_PEERS)
    return host


def _restore_after_loss_of_all(setting: Setting) -> None:
    host = setting.new_host("last", FIRST, "recovery.key", "ca.key")
    (restore,) = setting.guide(_GROWING_PAGE, "After the loss of all hosts")
    unnamed = setting.with_credentials(restore.replace(f"--name {FIRST}", ""))
    printed = " ".join(host.try_run(unnamed).stdout.split())
    expect("only on 127.0.0.1" in printed, f"the restore needs a name: {printed}")
    run_without_warnings(host, setting.with_credentials(restore))
    setting.check_application("loss of all hosts")
    _check_token_file(setting, host)


def _check_token_file(setting: Setting, host: Machine) -> None:
    """A new host has the application's token file, with its grant, and no revoked token's."""
    files = host.run(f"ls {Path(TOKEN_FILE).parent}").split()
    expect(files == [Path(TOKEN_FILE).name], f"the new host renews the tokens {files}")
    tokens = host.run(f"cat {TOKEN_FILE}"), (setting.office / "shop.token").read_text()
    new, old = (jwt.decode(text.strip(), options={"verify_signature": False}) for text in tokens)
    lifetime_s = old["exp"] - old["iat"]
    expect(new == old | {"iat": new["iat"], "exp": new["iat"] + lifetime_s}, f"{new} is like {old}")
