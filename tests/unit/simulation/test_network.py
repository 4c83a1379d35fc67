"""The simulated network: what is delivered, and what each end observes after a failure.

The failures that the other end does not observe matter most. Some scenarios also run on real
sockets, and must give the same events. Chunk boundaries are ignored, because TCP does not preserve
them.
"""

import asyncio
import contextlib
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.simulation.flow import WINDOW_BYTES
from tests.simulation.loop import TEST, Order, SimLoop
from tests.support.two_machines import (
    SETTLED_S,
    End,
    connect,
    connected,
    in_loop,
    listen,
    two_machines,
)

_faults = st.sampled_from(
    ["write", "cut", "cut back", "heal", "pause", "resume", "stop reading", "read", "wait"]
)


@given(st.integers(0, 2**32), st.sampled_from(Order), st.lists(_faults, max_size=40))
@settings(max_examples=100)
def test_a_connection_delivers_every_byte_once_and_in_order(seed, order, faults):
    """Under any fault, the received data is a prefix of the sent data, and finally all of it."""

    async def main(loop):
        client, server = await connected(loop)
        sent = bytearray()
        for number, fault in enumerate(faults):
            match fault:
                case "write":
                    sent += number.to_bytes(2, "big") * 9000
                    client.transport.write(sent[-18_000:])
                case "cut":
                    loop.network.cut("a", "b")
                case "cut back":
                    loop.network.cut("b", "a")
                case "heal":
                    loop.network.heal_all()
                case "pause" if loop.processes["b"].running:
                    loop.pause("b")
                case "resume" if not loop.processes["b"].running:
                    loop.resume("b")
                case "stop reading":
                    server.transport.pause_reading()
                case "read":
                    server.transport.resume_reading()
                case _:
                    await asyncio.sleep(0.001)
            assert sent.startswith(server.received)
            unread = len(sent) - len(server.received) - client.transport.get_write_buffer_size()
            assert 0 <= unread <= WINDOW_BYTES
        loop.network.heal_all()
        if not loop.processes["b"].running:
            loop.resume("b")
        server.transport.resume_reading()
        await asyncio.sleep(1)
        assert server.received == sent
        assert not client.lost
        assert not server.lost

    with contextlib.closing(SimLoop(seed, order=order)) as loop:
        loop.run(main(loop))


@two_machines
async def test_cut_link_silently_blocks_one_direction(loop, client, server):
    """Neither end is notified, and the other direction keeps working."""
    loop.network.cut("a", "b")
    client.transport.write(b"lost?")
    server.transport.write(b"heard")
    await asyncio.sleep(3600)
    assert client.received == b"heard"
    assert not server.received
    assert not client.lost + server.lost
    loop.network.heal("a", "b")
    await asyncio.sleep(SETTLED_S)
    assert server.received == b"lost?"


@in_loop
async def test_connecting_over_a_cut_link_hangs_until_timeout_or_until_the_link_heals(loop):
    """A cut in either direction has this effect: it drops the request or the response."""

    async def connect_within(seconds):
        async with asyncio.timeout(seconds):
            return await connect()

    await loop.spawn(loop.start_process("b"), listen([]))
    here = loop.start_process("a")
    for link in (("a", "b"), ("b", "a")):
        loop.network.cut(*link)
        with pytest.raises(TimeoutError):
            await loop.spawn(here, connect_within(3600))
        attempt = loop.spawn(here, connect_within(3600))
        await asyncio.sleep(1000)
        assert not attempt.done()
        loop.network.heal(*link)
        await asyncio.sleep(SETTLED_S)
        assert attempt.done()


@in_loop
async def test_connection_to_a_closed_port_is_refused_at_once(loop):
    """This covers a port without a listener and a killed process. Later it works again."""
    here = loop.start_process("a")
    loop.start_process("b")
    with pytest.raises(ConnectionRefusedError):
        await loop.spawn(here, connect())
    await loop.spawn(loop.processes["b"], listen([]))
    await loop.spawn(here, connect())
    loop.kill("b")
    with pytest.raises(ConnectionRefusedError):
        await loop.spawn(here, connect())
    await loop.spawn(loop.start_process("b"), listen([]))
    await loop.spawn(here, connect())
    assert loop.time() < 1


@two_machines
async def test_reset_between_two_machines_breaks_their_connections_at_both_ends(
    loop, client, server
):
    loop.network.reset("a", "b")
    await asyncio.sleep(SETTLED_S)
    assert client.was_reset()
    assert server.was_reset()
    second = await loop.spawn(loop.processes["a"], connect())
    assert not second.lost
    assert second.port != client.port


@pytest.mark.parametrize("state", ["saturated", "short burst", "busy", "cut", "paused reader"])
@two_machines
async def test_only_a_saturated_link_counts_as_congested(loop, client, server, state):
    """The exemption for congestion must not hide a read behind a paused node or a healthy link."""
    network, from_s = loop.network, loop.time()
    network.window_bytes, network.latency_s["a", "b"] = 100, (0.05, 0.05)
    size = {"saturated": 2000, "busy": 0}.get(state, 500)
    if state == "cut":
        network.cut("a", "b")
    if state == "paused reader":
        loop.pause("b")
    client.transport.write(bytes(size))
    for _ in range(20):
        client.transport.write(bytes(10))
        await asyncio.sleep(0.05)
    network.heal_all()
    if state == "paused reader":
        loop.resume("b")
    await asyncio.sleep(1)
    assert len(server.received) == size + 200
    targets = network.congested_targets(0.6, from_s, loop.time())
    assert targets == ({"b"} if state == "saturated" else set())


@two_machines
async def test_connection_that_breaks_off_delivers_a_prefix_of_the_data(loop, client, server):
    """The sender keeps writing until it learns of the reset. Those bytes must not follow a gap."""
    lines = [b"%099d\n" % number for number in range(100)]
    client.transport.pause_reading()
    loop.network.break_off("a", "b")
    for line in lines:
        if not server.lost:
            server.transport.write(line)
        await asyncio.sleep(SETTLED_S / len(lines) / 10)
    await asyncio.sleep(SETTLED_S)
    client.transport.resume_reading()
    await client.until(client.was_reset)
    assert b"".join(lines).startswith(client.received)


@two_machines
async def test_peer_of_a_killed_process_receives_its_last_data_and_then_a_reset(
    loop, client, server
):
    """Its kernel keeps running and closes its sockets."""
    server.transport.write(b"last words")
    loop.kill("b")
    await asyncio.sleep(SETTLED_S)
    assert client.received == b"last words"
    assert client.was_reset()
    assert not server.lost


@two_machines
async def test_peers_notice_a_power_loss_only_when_the_machine_restarts(loop, client, server):
    """The connection stays half open until the restarted kernel resets it."""
    loop.power_off("b")
    client.transport.write(b"anyone there?")
    attempt = loop.spawn(loop.processes["a"], connect())
    await asyncio.sleep(3600)
    assert not client.lost
    assert not attempt.done()
    accepted = []
    await loop.spawn(loop.start_process("b"), listen(accepted))
    await asyncio.sleep(SETTLED_S)
    assert client.was_reset()
    assert [bytes(end.received) for end in accepted] in ([], [b""])


@pytest.mark.parametrize("cut_first", [True, False])
@two_machines
async def test_reset_lost_on_a_cut_link_is_noticed_on_the_next_write(
    loop, client, server, cut_first
):
    """Resets are not retransmitted, so a peer that never writes stays half open forever."""
    if cut_first:
        loop.network.partition(["a"], ["b"])
    loop.kill("b")
    loop.network.partition(["a"], ["b"])
    await asyncio.sleep(1)
    loop.network.heal_all()
    loop.start_process("b")
    await asyncio.sleep(3600)
    assert not client.lost
    client.transport.write(b"?")
    await asyncio.sleep(SETTLED_S)
    assert client.was_reset()


@pytest.mark.parametrize("held_before", [True, False])
@pytest.mark.parametrize("closed_before", [True, False])
@two_machines
async def test_undelivered_data_is_lost_on_power_loss(
    loop, client, server, held_before, closed_before
):
    """The kernel that would retransmit it is gone, so the peer never receives it."""
    client.transport.write(b"held")
    if closed_before:
        client.transport.close()
    loop.network.cut("a", "b")
    if held_before:
        await asyncio.sleep(1)
    loop.power_off("a")
    await asyncio.sleep(0 if held_before else 1)
    loop.network.heal_all()
    loop.start_process("a")
    await asyncio.sleep(3600)
    assert server.received == b""
    assert "eof" not in server.heard
    assert not server.lost


@two_machines
async def test_data_written_before_close_is_delivered_after_a_kill(loop, client, server):
    """After ``close`` the kernel delivers the data, so killing the process cannot stop it."""
    loop.network.cut("a", "b")
    client.transport.write(b"last words")
    client.transport.close()
    await asyncio.sleep(1)
    loop.kill("a")
    loop.network.heal_all()
    await asyncio.sleep(SETTLED_S)
    assert server.received == b"last words"
    assert server.heard.count("eof") == 1
    assert not server.lost


@two_machines
async def test_paused_process_accepts_connections_and_buffers_data_up_to_the_tcp_window(
    loop, client, server
):
    """SIGSTOP does not stop the kernel, so peers notice only when the window is full."""
    loop.pause("b")
    second = await loop.spawn(loop.processes["a"], connect())
    client.transport.write(bytes(2 * WINDOW_BYTES))
    second.transport.write(b"hello")
    await asyncio.sleep(3600)
    assert client.transport.get_write_buffer_size() == WINDOW_BYTES
    assert second.transport.get_write_buffer_size() == 0
    assert server.received == b""
    loop.resume("b")
    await asyncio.sleep(SETTLED_S)
    assert len(server.received) == 2 * WINDOW_BYTES


@pytest.mark.parametrize("killed", [True, False])
@in_loop
async def test_server_exit_during_the_handshake_resets_the_client(loop, killed):
    """The client's connect succeeded, but the server never saw the connection."""
    accepted = []
    server = await loop.spawn(loop.start_process("b"), listen(accepted))
    client = await loop.spawn(loop.start_process("a"), connect())
    if killed:
        loop.kill("b")
    else:
        server.close()
    await asyncio.sleep(SETTLED_S)
    assert not accepted
    assert client.was_reset()


#: More than all buffers of a real connection can hold.
FLOOD_BYTES = 32 * 1024 * 1024


def on_both_loops(scenario):
    """Turn a coroutine that takes a host to listen on into a test for both loops."""

    @pytest.mark.parametrize("loop", ["real", "simulated"])
    def test(loop):
        if loop == "real":
            asyncio.run(scenario("127.0.0.1"))
        else:
            with contextlib.closing(SimLoop(3)) as loop:
                loop.run(scenario(TEST))

    return test


async def _connect(host, **of_server):
    """Return both ends of a new connection. Each end closes when the other does."""
    loop = asyncio.get_running_loop()
    end = End(**{"keeps_open": False} | of_server)
    server = await loop.create_server(lambda: end, host, 0)
    address = server.sockets[0].getsockname()[:2]
    _, client = await loop.create_connection(partial(End, keeps_open=False), *address)
    await end.until(lambda: end.heard)
    server.close()
    return client, end


@on_both_loops
async def test_close_flushes_buffered_data_first(host):
    sent = bytes(range(256)) * (FLOOD_BYTES // 256)
    client, server = await _connect(host)
    client.transport.write(sent[:1000])
    client.transport.writelines([sent[1000:2000], bytearray(sent[2000:3000])])
    client.transport.write(memoryview(sent)[3000:])
    client.transport.close()
    await server.until(lambda: server.lost)
    await client.until(lambda: client.lost)
    assert server.received == sent
    assert server.heard == ["made", "eof", "lost None"]
    assert client.heard == ["made", "pause", "resume", "lost None"]


@on_both_loops
async def test_half_closed_connection_still_delivers_the_response(host):
    client, server = await _connect(host, keeps_open=True)
    client.transport.write(b"question")
    assert client.transport.can_write_eof()
    client.transport.write_eof()
    with pytest.raises(RuntimeError):
        client.transport.write(b"more")
    await server.until(lambda: "eof" in server.heard)
    server.transport.write(b"answer")
    server.transport.close()
    await client.until(lambda: client.lost)
    await server.until(lambda: server.lost)
    assert server.received == b"question"
    assert client.received == b"answer"
    assert server.heard == ["made", "eof", "lost None"]
    assert client.heard == ["made", "eof", "lost None"]


@on_both_loops
async def test_paused_reader_applies_backpressure_to_the_writer(host):
    """Without this, backpressure bugs (and deadlocks) stay invisible in a simulation."""
    client, server = await _connect(host)
    server.transport.pause_reading()
    client.transport.set_write_buffer_limits(high=5000, low=1000)
    client.transport.write(bytes(FLOOD_BYTES))
    assert client.heard == ["made", "pause"]
    assert client.transport.get_write_buffer_size() > 5000
    assert not server.received
    server.transport.resume_reading()
    await client.until(lambda: "resume" in client.heard)
    assert client.transport.get_write_buffer_size() <= 1000
    await server.until(lambda: len(server.received) == FLOOD_BYTES)
    client.transport.abort()
    await client.until(lambda: client.lost)
    assert client.heard == ["made", "pause", "resume", "lost None"]


@on_both_loops
async def test_abort_drops_unsent_data(host):
    """An abort does not wait for a peer that is not reading."""
    client, server = await _connect(host)
    server.transport.pause_reading()
    client.transport.write(bytes(FLOOD_BYTES))
    client.transport.abort()
    assert client.transport.is_closing()
    await client.until(lambda: client.lost)
    server.transport.resume_reading()
    await server.until(lambda: server.lost)
    assert client.heard == ["made", "pause", "lost None"]
    assert len(server.received) < FLOOD_BYTES


@on_both_loops
async def test_close_by_the_peer_delivers_eof_before_the_connection_is_lost(host):
    """The connection is closed unless the protocol asks to keep it open at EOF."""
    client, server = await _connect(host)
    server.transport.write(b"goodbye")
    server.transport.close()
    await client.until(lambda: client.lost)
    await server.until(lambda: server.lost)
    assert client.received == b"goodbye"
    assert client.heard == ["made", "eof", "lost None"]
    assert server.heard == ["made", "lost None"]


@on_both_loops
async def test_connecting_to_a_port_without_a_listener_is_refused(host):
    """The refusal is immediate, whereas connecting to a dead machine hangs."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(End, host, 0)
    port = server.sockets[0].getsockname()[1]
    with pytest.raises(OSError, match="in use"):
        await loop.create_server(End, host, port)
    server.close()
    await server.wait_closed()
    with pytest.raises(ConnectionRefusedError):
        await loop.create_connection(End, host, port)
    client, listener = await _connect(host)
    client.transport.abort()
    await listener.until(lambda: listener.lost)
