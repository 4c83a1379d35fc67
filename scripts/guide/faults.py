"""Installations that are rejected or killed, or whose disk is late."""

import os
import random
import re
import signal
import time
from typing import Final

from scripts.guide import story
from scripts.guide.machines import Machine
from scripts.guide.setting import FIRST, S3_CA_FILE, S3_ENDPOINT, TARGET, Setting
from scripts.stage.expect import expect
from scripts.stage.report import print_raw

_INSTALLER: Final = "python3 stele.pyz"
_PROGRAM: Final = "/opt/stele/bin/stele"
#: Lists all that an installation changes, apart from a running node's own files.
_LIST_FILES: Final = """
    find /etc /opt /usr/local /var/backups -not -type d -printf '%p %u %m %s %T@ %l\\n' | sort
    find /etc /opt /usr/local /var/backups -type d -printf '%p %u %m\\n' | sort
    find /var/lib /mnt/backup -maxdepth 1 -path '*stele*' -printf '%p %u %m\\n'
    systemctl show --property=MainPID stele
"""
_KILL_DELAY_MAX_S: Final = 0.05


def expect_no_change(host: Machine, command: str, message: str, *, fails: bool = True) -> None:
    before = host.run(_LIST_FILES)
    done = host.try_run(command)
    printed = " ".join(done.stdout.split())
    is_clear = message in printed and not re.search("Traceback|--cluster var", printed)
    expect(is_clear, f"`{command}` reports {message!r}:\n{done.stdout}")
    expect(bool(done.returncode) == fails, f"`{command}` does not exit with {done.returncode}")
    changed = {*before.splitlines()} ^ {*host.run(_LIST_FILES).splitlines()}
    expect(not changed, f"`{command}` changes nothing: {sorted(changed)}")
    print_raw(f"  nothing changed: {message}")


def _listening(port: int, command: str) -> str:
    listen = (
        f"import socket, time; s = socket.create_server(('', {port})); print(); time.sleep(900)"
    )
    return f'exec 3< <(exec python3 -uc "{listen}" 2>&1); trap "kill $!" EXIT; read <&3\n{command}'


def _without(program: str, command: str) -> str:
    return f"mv {program} /root/away; trap 'mv /root/away {program}' EXIT\n{command}"


def reject_installations(setting: Setting) -> None:
    """Each error is clear, and leaves the host as it was."""
    first = story.install_first_host(setting)
    expect_no_change(first, "stele install --port 9090", "Pass --port 8080")
    expect_no_change(first, "stele install --backup /mnt/backup/new", "add --take-over")
    expect_no_change(first, "stele install --dry-run", "restart stele.service", fails=False)

    host = setting.new_host("second", "10.0.0.2", "recovery.key", "ca.key")
    new, restore = "install --backup /mnt/backup/new", f"install --backup {TARGET}"
    expect_no_change(host, f"{_INSTALLER} {new} --dry-run", "run useradd", fails=False)
    expect_no_change(host, _listening(8081, f"{_INSTALLER} {new}"), "cannot listen on port 8081")
    # The other cases save the time for unpacking.
    other = "serve other --secure --backup b --allow-same-disk --prepare-only"
    host.run(f"{_INSTALLER} /opt/stele; {_PROGRAM} {other}")
    bucket = "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b AWS_ENDPOINT_URL=http://10.0.0.99:9000"
    other_ca = "--backup-key recovery.key --ca-key other/cluster.credentials/ca.key"
    for command, message in (
        (f"{_PROGRAM} {restore}", "no key was given"),
        (f"{_PROGRAM} {restore} --backup-key other/recovery.key", "another cluster"),
        (f"{_PROGRAM} {restore} {other_ca}", "belongs to another cluster"),
        (f"{_PROGRAM} {new} --backup-key recovery.key", "has no backup"),
        (f"{_PROGRAM} install --backup /mnt/unmounted/stele", "is mounted"),
        (f"{_PROGRAM} install --backup /srv/stele", "same file system"),
        (f"{bucket} {_PROGRAM} install --backup s3://backups/stele", "s3://backups/stele"),
        (_without("/usr/sbin/useradd", f"{_PROGRAM} {new}"), "apt install passwd"),
        (f"runuser -u nobody -- {_PROGRAM} {new}", "only root"),
    ):
        expect_no_change(host, command, message)

    # Only a restore itself finds the old host alive. That host must keep its backup's files.
    story.take_service_uid(host)
    printed = host.run(f"{_PROGRAM} {restore} --backup-key recovery.key", exit_code=1)
    expect("its cluster still runs" in printed, f"the restore finds the old host:\n{printed}")
    printed = host.run(f"{_PROGRAM} {restore} --backup-key recovery.key", exit_code=1)
    expect("an earlier start" in printed, f"the restore stays refused:\n{printed}")
    host.run("test ! -e /etc/systemd/system/stele.service")
    setting.check_application("rejected restore")

    first.run("stele install --backup /mnt/backup/new --take-over\n" * 2)
    setting.check_application("moved backup")
    story.check_timers(first)

    # The first host serves its own data again, after another one has continued its backup.
    first.run("systemctl stop stele")
    # Although the hosts have different users, the first one can still read the backup.
    host.run("userdel stele; userdel other; useradd --system another")
    host.run(f"{_PROGRAM} {new} --backup-key recovery.key; systemctl stop stele")
    printed = first.run("stele install", exit_code=1)
    expect("must not serve" in printed, f"a replaced host shows why it fails:\n{printed}")
    first.run("""
        systemctl stop stele
        stele serve /var/lib/stele --as-is --prepare-only
        stele install --backup /mnt/backup/third --take-over
    """)
    setting.check_application("served as it is")


def reject_untrusted_bucket(setting: Setting) -> None:
    """The host's CA certificates decide, for botocore and for Python's own TLS clients."""
    host = setting.new_host("distrustful", "10.0.0.9")
    probe = f"from urllib.request import urlopen; urlopen('{S3_ENDPOINT}/minio/health/cluster')"
    fetch = f'/opt/stele/bin/python -c "{probe}"'
    install = setting.with_credentials(f"{_PROGRAM} install --backup {setting.target}")
    host.run(f"{_INSTALLER} /opt/stele; {fetch}\n{install} --dry-run")
    host.run(f"rm {S3_CA_FILE}; update-ca-certificates --fresh")
    expect("CERTIFICATE_VERIFY_FAILED" in host.run(fetch, exit_code=1), "Python rejects the server")
    expect_no_change(host, install, "certificate")
    host.power_off()


def attach_disk_late(setting: Setting) -> None:
    """The service starts by itself once its data disk is there, and never without it."""
    host = setting.new_host("first", FIRST)
    host.run(r"""
        mkdir /srv/disk /var/lib/stele; mount -t tmpfs disk /srv/disk; touch /run/attached
        cd /etc/systemd/system
        printf '%s\n' [Unit] DefaultDependencies=no StartLimitIntervalSec=0 \
          [Service] Type=oneshot 'ExecStart=test -e /run/attached' > device.service
        printf '%s\n' [Unit] Requires=device.service After=device.service \
          [Mount] What=/srv/disk Where=/var/lib/stele Options=bind > var-lib-stele.mount
        systemctl daemon-reload; systemctl start var-lib-stele.mount
    """)
    host.run(setting.guide("one-host.md", "Install")[0])
    host.run("""
        systemctl stop stele var-lib-stele.mount; rm /run/attached
        if systemctl start stele; then exit 1; fi
        test -z "$(ls -A /var/lib/stele)"
        touch /run/attached
    """)
    story.wait_until_healthy(host)


def kill_at_each_step(host: Machine, command: str) -> None:
    """Kill a command just after each line that it has not printed before, until it succeeds."""
    seen: set[str] = set()
    delays = random.Random(0)
    while True:
        with host.start(command) as process:
            assert process.stdout is not None
            lines = []
            for line in process.stdout:
                lines.append(line)
                # Numbers differ from run to run. The log and the final text are no steps.
                step = re.sub(r"[0-9a-f]*\d[0-9a-f]*", "", line)
                if re.match("[a-z/]", step) and step not in seen:
                    seen.add(step)
                    time.sleep(delays.uniform(0, _KILL_DELAY_MAX_S))
                    os.killpg(process.pid, signal.SIGKILL)
                    break
        if process.returncode != -signal.SIGKILL:
            expect(not process.returncode, f"`{command}` can be repeated:\n{''.join(lines)}")
            print_raw(f"  finished on {host.name} after {len(seen)} kills")
            return
        if lines[-1].startswith(f"{_PROGRAM} is "):
            # From here on, the installer only runs this program.
            command = command.replace(_INSTALLER, _PROGRAM)


def kill_installations(setting: Setting) -> None:
    """Kill and repeat an installation, a restore and the growth whenever they print a new step."""
    host = setting.new_host("first", FIRST)
    kill_at_each_step(host, setting.guide("one-host.md", "Install")[0])
    setting.save_files(host)
    host.run("\n".join(setting.guide("one-host.md", "Store and erase data")))
    setting.set_up_application(host)
    setting.check_application("killed installation")

    host.power_off()
    host = setting.new_host("restored", FIRST, "recovery.key", "ca.key")
    story.take_service_uid(host)
    kill_at_each_step(host, setting.guide("one-host.md", "Restore after a loss")[0])
    setting.check_application("killed restore")

    add = "stele add a2=10.0.0.2 a3=10.0.0.3"
    host.run(f"{add} --no-wait")
    for name, address in (("a2", "10.0.0.2"), ("a3", "10.0.0.3")):
        joined = setting.new_host(name, address)
        for file in ("a2.stele", "a3.stele"):
            host.run(f"scp /var/lib/stele/cluster.credentials/{file} {address}:")
        if name == "a2":
            expect_no_change(joined, f"{_INSTALLER} install a3.stele", "on its own host")
        kill_at_each_step(joined, f"{_INSTALLER} install {name}.stele")
    kill_at_each_step(host, add)
    setting.check_application("killed growth", "10.0.0.2", "10.0.0.3")
    story.check_timers(host)
