"""The hosts that join an aging first host, each in its own network namespace.

All hosts of a grown cluster use the same ports, so addresses on loopback would not do. This process
must have a private network too (``PRIVATE_NETWORK``), in which it may create links without root.
"""

import subprocess
import sys
from pathlib import Path
from typing import Final

from scripts.recovery.hosts import ServedHost
from scripts.stage.cluster import wait_until

PRIVATE_NETWORK: Final = ("unshare", "--map-root-user", "--net")
_FIRST_ADDRESS: Final = "10.0.0.1"


def _run(script: str, *prefix: str) -> None:
    subprocess.run([*prefix, "sh", "-ec", script], check=True)


def create_network() -> None:
    _run(f"""
        ip link set lo up; ip link add lan type bridge; ip link set lan up
        ip address add {_FIRST_ADDRESS}/24 dev lan
    """)


def grow(first: ServedHost, hosts: int) -> None:
    """Add hosts with ``stele add``. They end together with the first host."""
    addresses = {f"a{number}": f"10.0.0.{number}" for number in range(2, hosts + 1)}
    add = ["add", *(f"{name}={address}" for name, address in addresses.items())]
    first.stele(*add, "--no-wait")
    for name, address in addresses.items():
        _start_host(first, name, address)
    first.stele(*add)


def _start_host(first: ServedHost, name: str, address: str) -> None:
    (home := first.directory / name).mkdir()
    (file := home / "node.stele").touch(0o600)
    file.write_bytes(first.var.node_file(name).read_bytes())
    wait = 'until ip address show eth0 2>&1 | grep -q "inet "; do sleep 0.1; done; exec "$@"'
    node = [sys.executable, "-m", "cluster", "run", str(file), "--directory", str(home / "data")]
    first.launch(name, ["unshare", "--net", "sh", "-c", wait, "sh", *node])
    pid = first.processes[name].pid
    own, other = (Path(f"/proc/{process}/ns/net") for process in ("self", pid))
    wait_until(lambda: other.readlink() != own.readlink())
    _run(f"ip link add {name} up master lan type veth peer eth0 netns {pid}")
    _run(
        f"ip link set lo up; ip link set eth0 up; ip address add {address}/24 dev eth0",
        *("nsenter", f"--net={other}"),
    )
