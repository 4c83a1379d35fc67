"""The network of a chaos run, on simulated machines: the exact effect of each impairment.

Nodes "a" and "b" run on separate machines, and the proxies on a third. Time is virtual.
"""

import asyncio
import contextlib
import socket

from hypothesis import given, settings
from hypothesis import strategies as st

from scripts.stage.proxy import Impairment, Network, lossy_proxy
from tests.simulation.loop import SimLoop
from tests.support.two_machines import PORT, SETTLED_S, End, in_loop, listen

PROXY = "proxy"
#: The path through the proxy crosses two links.
ARRIVED_S = 2 * SETTLED_S
HOLDS = Impairment(blocks=True)


class Path:
    """A connection that "a" made to "b" through the network."""

    def __init__(self, network, near, accepted):
        self.network = network
        self.near = near
        self._accepted = accepted

    @property
    def far(self):
        """The end at "b"."""
        return self._accepted[0]


async def connected(loop):
    """A connection from "a" to "b"."""
    accepted = []
    await loop.spawn(loop.start_process("b"), listen(accepted))
    network = Network({"a": ("a", PORT), "b": ("b", PORT)}, "seed", host=PROXY)
    await loop.spawn(loop.start_process(PROXY), network.open())
    near = await loop.spawn(loop.start_process("a"), _dial(network))
    await asyncio.sleep(ARRIVED_S)
    return Path(network, near, accepted)


def proxied(scenario):
    """Turn a coroutine into a test that receives the loop and a connection from "a" to "b"."""

    async def test(loop):
        await scenario(loop, await connected(loop))

    return in_loop(test)


async def _dial(network):
    port = network.ports["a", "b"]
    _, end = await asyncio.get_running_loop().create_connection(End, PROXY, port)
    assert isinstance(end, End)
    return end


def heal(network):
    for link in network.links.values():
        link.impairments.clear()


def _has_ended(end):
    return bool(end.lost or "eof" in end.heard)


@proxied
async def test_each_pair_of_nodes_has_a_port_of_its_own(loop, path):
    """A node's cluster file lists the ports. One port for two peers would mix up the links."""
    ports = path.network.ports
    assert sorted(ports) == [("a", "b"), ("b", "a")]
    assert len(set(ports.values())) == 2


@given(
    st.integers(0, 2**32),
    st.lists(
        st.sampled_from(["there", "back", "hold", "hold back", "slow", "heal", "wait"]), max_size=30
    ),
)
@settings(deadline=None, max_examples=60)
def test_impaired_link_delivers_every_byte_once_and_in_order(seed, events):
    """Otherwise the proxy could lose a frame that TCP would not, and a node would be blamed."""

    async def scenario(loop):
        path = await connected(loop)
        sent = {"there": bytearray(), "back": bytearray()}
        there, back = path.network.links["a", "b"], path.network.links["b", "a"]
        for number, event in enumerate(events):
            match event:
                case "there" | "back":
                    chunk = number.to_bytes(2, "big") * 9_000
                    sent[event] += chunk
                    end = path.near if event == "there" else path.far
                    end.transport.write(chunk)
                case "hold":
                    there.impairments.append(HOLDS)
                case "hold back":
                    back.impairments.append(HOLDS)
                case "slow":
                    there.impairments.append(Impairment(delay_s=0.5))
                case "heal":
                    heal(path.network)
                case _:
                    await asyncio.sleep(0.2)
        assert bytes(sent["there"]).startswith(bytes(path.far.received))
        assert bytes(sent["back"]).startswith(bytes(path.near.received))
        heal(path.network)
        await asyncio.sleep(60.0)
        assert path.far.received == sent["there"]
        assert path.near.received == sent["back"]

    with contextlib.closing(SimLoop(seed)) as loop:
        loop.run(scenario(loop))


@proxied
async def test_blocked_link_delivers_nothing_until_impairments_are_removed(loop, path):
    """The receiver gets neither bytes nor the close. The reverse direction stays open."""
    impairments = path.network.links["a", "b"].impairments
    impairments += [HOLDS, HOLDS]
    path.near.transport.write(b"held")
    path.far.transport.write(b"back")
    await asyncio.sleep(ARRIVED_S)
    assert path.near.received == b"back"
    path.near.transport.close()
    impairments.remove(HOLDS)
    await asyncio.sleep(60.0)
    assert path.far.received == b""
    assert not _has_ended(path.far)
    impairments.remove(HOLDS)
    await asyncio.sleep(ARRIVED_S)
    assert path.far.received == b"held"
    assert _has_ended(path.far)


@proxied
async def test_a_slow_link_delays_each_chunk(loop, path):
    """Each chunk waits for the previous one, so throughput drops too."""
    path.network.links["a", "b"].impairments.append(Impairment(delay_s=2.0))
    path.near.transport.write(b"late")
    await asyncio.sleep(1.9)
    assert path.far.received == b""
    path.near.transport.write(b" and later")
    await asyncio.sleep(0.1 + ARRIVED_S)
    assert path.far.received == b"late"
    await asyncio.sleep(2.0)
    assert path.far.received == b"late and later"


@proxied
async def test_connection_reset_reaches_both_ends_and_reconnecting_works(loop, path):
    """This simulates a firewall that drops its connection state."""
    await path.network.reset("b", "a")
    await asyncio.sleep(ARRIVED_S)
    assert path.near.lost
    assert path.far.lost
    again = await loop.spawn(loop.processes["a"], _dial(path.network))
    again.transport.write(b"again")
    await asyncio.sleep(ARRIVED_S)
    assert path._accepted[-1].received == b"again"


@proxied
async def test_corrupting_link_flips_one_bit_of_a_chunk_and_keeps_its_length(loop, path):
    """Frame boundaries are unchanged, so only the checksum can detect the error."""
    link = path.network.links["a", "b"]
    link.impairments.append(Impairment(corrupt_share=1.0))
    sent = bytes(1000)
    path.near.transport.write(sent)
    await asyncio.sleep(ARRIVED_S)
    assert len(path.far.received) == len(sent)
    changed = sum(
        (one ^ other).bit_count() for one, other in zip(sent, path.far.received, strict=True)
    )
    assert changed == link.flipped > 0
    path.far.transport.write(b"untouched")
    await asyncio.sleep(ARRIVED_S)
    assert path.near.received == b"untouched"


@proxied
async def test_connection_to_a_down_node_is_closed_by_the_proxy(loop, path):
    """The dialling node sees a connection that closes at once, and dials again."""
    loop.kill("b")
    again = await loop.spawn(loop.processes["a"], _dial(path.network))
    await asyncio.sleep(ARRIVED_S)
    assert again.lost


def test_lossy_proxy_delivers_a_selected_request_and_closes_in_place_of_its_reply():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        lossy_proxy(server.getsockname()[1], lambda chunk: chunk == b"lose") as (port, link),
        socket.create_connection(("127.0.0.1", port), timeout=60) as client,
    ):
        server.settimeout(60)
        with server.accept()[0] as accepted:
            accepted.settimeout(60)
            for request, reply in ((b"keep", b"done"), (b"lose", b"")):
                client.sendall(request)
                assert accepted.recv(4) == request
                accepted.sendall(b"done")
                assert client.recv(4) == reply
        assert link.lost_replies == 1
