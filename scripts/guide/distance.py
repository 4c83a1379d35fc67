"""A second network, which a link with a delay joins to the first one.

VDE's wirefilter adds the delay, because not every kernel has netem. Each end of the link is a host
that bridges its network to a tap device.
"""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from scripts.hosts.network import Network
from scripts.stage.cluster import wait_until

PROGRAMS: Final = ("vde_switch", "wirefilter")
_GATEWAY: Final = "gateway"
_BRIDGE_TO_TAP: Final = """
    ip address flush eth0
    ip tuntap add tap0 mode tap
    ip link add uplink type bridge
    for link in eth0 tap0; do ip link set $link master uplink up; done
    ip link set uplink up
"""


class _DistantNetwork(Network):
    def __init__(self) -> None:
        super().__init__()
        self._prefix += "far-"


@contextmanager
def distant_network(near: Network, directory: Path, round_trip_ms: int) -> Iterator[Network]:
    """Yield a network with the same range of addresses as ``near``, at a distance from it."""
    with ExitStack() as stack:

        def start(command: Sequence[str]) -> None:
            # Both programs exit at the end of their input.
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
            stack.enter_context(process)
            stack.callback(process.kill)

        far, hub = _DistantNetwork(), directory / "hub"
        stack.callback(far.close)
        far.open()
        for net in (near, far):
            net.add(_GATEWAY, "10.0.0.254")
            subprocess.run(net.on(_GATEWAY, ["sh", "-ec", _BRIDGE_TO_TAP]), check=True)
        start(near.on(_GATEWAY, ["vde_switch", "--hub", "--tap", "tap0", "--sock", hub]))
        wait_until((hub / "ctl").exists)
        # wirefilter may release a packet up to a millisecond early.
        delay = f"{round_trip_ms / 2 + 1:g}"
        start(far.on(_GATEWAY, ["wirefilter", "-v", f"{hub}:tap://tap0", "-d", delay]))
        yield far
