"""The network between simulated machines, and its faults.

Rules
-----
1. A link has one direction, from one machine to another. Each has its own latency, and can be cut
   alone.
2. A cut link loses resets silently. Everything else in flight is held, and travels again after
   ``heal``. So an attempt to connect over a cut link hangs until the caller gives up.
3. A machine without power counts as cut off until it is started again. Then it knows nothing of its
   earlier connections, and answers them with resets.
4. A port without a listener refuses connections.
5. A handshake takes one and a half round trips: the server sees a connection later than the client
   does, or never.
6. A link can change bytes, which TCP's checksum does not notice. A connection can break in the
   middle of what is in flight. A process can be slow to read, which its peers notice when the
   window is full.
7. TCP's own timeouts are not simulated: there is no keep-alive, and retransmission never ends (with
   Linux it ends after some 15 minutes). Nor is bandwidth: the size of a part does not delay it.
8. A lossy link drops a share of the parts. Each arrives after its retransmission timeouts, and
   holds back all later parts.
"""

import asyncio
import errno
from contextlib import nullcontext
from contextvars import Context
from functools import partial
from itertools import takewhile
from math import inf

from tests.simulation.flow import WINDOW_BYTES
from tests.simulation.processes import ProcessState, current_process
from tests.simulation.transport import SimTransport

#: Latency in seconds (uniform between the two), from one machine to another and within one.
LINK_LATENCY_S = (0.000_2, 0.002)
LOOPBACK_LATENCY_S = (0.000_02, 0.000_05)
#: One in this many reads returns less than has arrived.
_SHORT_READ_ONE_IN = 16
_CONGESTED_WINDOWS = 8
#: Longer than the latency of a slow link, and shorter than a retransmission timeout.
_DELIVERING_WITHIN_S = 0.1
#: Linux retransmits after these pauses. The last retransmission always arrives here.
_RETRANSMISSION_TIMEOUTS_S = (0.2, 0.4, 0.8, 1.6)
RETRANSMITTED_WITHIN_S = sum(_RETRANSMISSION_TIMEOUTS_S)
_FIRST_EPHEMERAL_PORT = 49_152

Link = tuple[str, str]


class SimNetwork:
    """Every link, listener and open connection.

    Args:
        loop: Virtual time.
        processes: The newest process of each machine, by name.
        random: Latencies and short reads.
        record: Takes the events of the trace.
    """

    def __init__(self, loop, processes, random, record):
        self.record = record
        #: Latency in seconds (least, most) of links that differ from LINK_LATENCY_S.
        self.latency_s = {}
        #: Everything that was ever sent, to be shown if the run fails (``messages``).
        self.sent = []
        #: How many bytes TCP accepts for a reader, on every connection.
        self.window_bytes = WINDOW_BYTES
        #: Links that corrupt a byte in one of this many parts.
        self.damaging = {}
        #: By machine, the share of the parts to and from it that are lost.
        self.lossy = {}
        #: Machines whose process reads only so many bytes at a time, and the seconds between two
        #: reads.
        self.slow_readers = {}
        #: By machine, the certificate that the other end of its connections sees, as ``ssl`` shows
        #: it. Nothing is encrypted.
        self.certificates = {}
        #: How often bytes were changed, a part was broken off, and a window was full.
        self.damaged_count = self.broken_off_count = self.full_window_count = 0
        #: When bytes were last changed.
        self.damaged_s = -inf
        #: The times of each machine's slow reads.
        self._read_slowly_s = {}
        self._loop = loop
        self._processes = processes
        self._random = random
        self._cut = set()
        self._held = []
        self._listeners = {}
        self._open = {}
        self._next_port = _FIRST_EPHEMERAL_PORT
        self._unowned = Context()

    # Faults -------------------------------------------------------------------------------

    def cut(self, source, target):
        """Hold or lose everything from ``source`` to ``target``, until ``heal``."""
        assert source != target
        self._cut.add((source, target))

    def partition(self, one_side, other_side):
        others = list(other_side)
        for one in one_side:
            for other in others:
                self.cut(one, other)
                self.cut(other, one)

    def heal(self, source, target):
        """Undo ``cut`` of one link."""
        self._cut.discard((source, target))
        self.release()

    def heal_all(self):
        """Undo all faults of links and readers."""
        self._cut.clear()
        for transport in self._open:
            transport.break_off(will=False)
        self.damaging.clear()
        self.lossy.clear()
        self.slow_readers.clear()
        self.release()

    def reset(self, one, other):
        """Reset every open connection between two machines, as a firewall that restarts does."""
        for transport in self._between(one, other):
            transport.reset()

    def break_off(self, one, other):
        """Reset the connections between two machines in the middle of the next part sent."""
        for transport in self._between(one, other):
            transport.break_off()

    def _between(self, one, other):
        return [
            transport
            for transport in self._open
            if {transport.process.name, transport.get_extra_info("peername")[0]} == {one, other}
        ]

    def half_open(self):
        """Return the connection ends that have not noticed that their other end is gone."""
        return [transport for transport in self._open if transport.half_open]

    def congested(self):
        """Return the connection ends whose unsent bytes need several round trips."""
        limit = _CONGESTED_WINDOWS * self.window_bytes
        return [transport for transport in self._open if transport.get_write_buffer_size() > limit]

    def longest_delay_s(self, source, target, from_s, until_s):
        """Return the longest part of a period for which the network has held back some bytes.

        Earlier bytes count too, because they keep later ones out of a full window.
        """
        delays_s = [
            min(until_s, sent.arrived_s) - max(from_s, sent.at_s)
            for sent in self.sent
            if sent.at_s <= until_s and sent.arrived_s is not None and from_s <= sent.arrived_s
            if (sent.flow.source, sent.flow.target) == (source, target)
        ]
        slow_reads_s = self._read_slowly_s.get(target, ())
        delays_s += [at_s - from_s for at_s in slow_reads_s if from_s <= at_s <= until_s]
        return max(delays_s, default=0.0)

    def has_stalled(self, for_s, from_s, until_s):
        """Whether, at some moment of a period, a link had held a part back for this long."""
        for sent in reversed(self.sent):
            if sent.at_s < from_s - 2 * RETRANSMITTED_WITHIN_S:
                break
            held_until_s = until_s if sent.arrived_s is None else min(until_s, sent.arrived_s)
            if sent.may_be_lost and held_until_s >= from_s and held_until_s - sent.at_s >= for_s:
                return True
        return False

    def congested_targets(self, for_s, from_s, until_s):
        """Return the receivers of the links that were saturated for this long within a period.

        A saturated link keeps delivering, and its window stays full. A link that is cut, or whose
        reader is paused, delivers nothing, and so does not count.
        """
        runs, targets = {}, set()
        for sent in self.sent:
            if not from_s <= sent.at_s <= until_s:
                continue
            first_s, last_s = runs.pop(sent.flow, (inf, -inf))
            if sent.fills_window:
                first_s = first_s if sent.at_s - last_s < _DELIVERING_WITHIN_S else sent.at_s
                if sent.at_s - first_s >= for_s:
                    targets.add(sent.flow.target)
                runs[sent.flow] = first_s, sent.at_s
        return targets

    def process_killed(self, process):
        """Close the sockets of a killed process, as the kernel does: peers get resets."""
        for transport in self.process_lost(process):
            transport.reset()

    def process_lost(self, process):
        """Forget the sockets of a machine without power. Returns its ends of connections."""
        for server in [s for s in self._listeners.values() if s.process is process]:
            server.close()
        ends = [transport for transport in self._open if transport.process is process]
        for transport in ends:
            transport.crash()
            self.forget(transport)
        return ends

    def close(self):
        for transport in self._open:
            transport.crash()
        self._open.clear()

    # Servers and connections --------------------------------------------------------------

    def listen(self, factory, host, port, options):
        """Open a port on the running process's machine; 0 picks a free one."""
        _check_options(options)
        process = _running_process()
        if host not in {None, process.name}:
            raise OSError(errno.EADDRNOTAVAIL, f"{host} is not an address of {process.name}")
        port = port or self._ephemeral_port()
        if (process.name, port) in self._listeners:
            raise OSError(errno.EADDRINUSE, f"{process.name}:{port} is in use")
        return SimServer(self._loop, self._listeners, process, port, factory)

    async def connect(self, factory, host, port, options):
        _check_options(options)
        process = _running_process()
        if host not in self._processes:
            raise OSError(errno.EHOSTUNREACH, f"there is no machine {host}")
        answer = self._loop.create_future()
        self._carry(process.name, host, partial(self._ask, process.name, (host, port), answer))
        server = await answer
        local = (process.name, self._ephemeral_port())
        shown = self.certificates.get
        mine = SimTransport(
            self,
            self._loop,
            process,
            None,
            {"sockname": local, "peername": server.address, "peercert": shown(host)},
        )
        theirs = SimTransport(
            self,
            self._loop,
            server.process,
            server,
            {"sockname": server.address, "peername": local, "peercert": shown(process.name)},
        )
        mine.join(theirs)
        self._open[mine] = self._open[theirs] = None
        mine.open()
        protocol = factory()
        mine.start(protocol)
        return mine, protocol

    def _ask(self, source, address, answer):
        # The SYN has reached the kernel of the addressed machine.
        server = self._listeners.get(address)
        self._carry(address[0], source, partial(_answer, answer, server, address))

    def _ephemeral_port(self):
        self._next_port += 1
        return self._next_port - 1

    # For flows and transports -------------------------------------------------------------

    @property
    def now_s(self):
        return self._loop.time()

    def blocked(self, source, target):
        machine_off = self._processes[target].state is ProcessState.POWERED_OFF
        return machine_off or (source, target) in self._cut

    def arrival_s(self, source, target):
        usual = LOOPBACK_LATENCY_S if source == target else LINK_LATENCY_S
        latency_s = self._random.uniform(*self.latency_s.get((source, target), usual))
        if share := source != target and (self.lossy.get(source) or self.lossy.get(target)):
            losses = takewhile(lambda _: self._random.random() < share, _RETRANSMISSION_TIMEOUTS_S)
            latency_s += sum(losses)
        return self._loop.time() + latency_s

    def at(self, when_s, action):
        """Schedule an action of the wire or a kernel. It runs whatever happens to the processes."""
        self._loop.call_at(when_s, action, context=self._unowned)

    def hold(self, source, target, action):
        """Keep an action that has reached a blocked link until the link is open again."""
        self._held.append(((source, target), action))

    def release(self):
        """Run the actions held by links that are open again."""
        held, self._held = self._held, []
        for link, action in held:
            if self.blocked(*link):
                self._held.append((link, action))
            else:
                self.at(self.arrival_s(*link), action)

    def carried(self, source, target, part):
        """Return a part as it arrives, possibly with a corrupted byte."""
        one_in = self.damaging.get((source, target))
        if one_in is None or self._random.randrange(one_in):
            return part
        damaged = bytearray(part)
        damaged[self._random.randrange(len(part))] ^= self._random.randrange(1, 256)
        self.damaged_count += 1
        self.damaged_s = self._loop.time()
        return bytes(damaged)

    def broken_off(self, part):
        """Return the bytes of a part that arrive before the connection breaks; possibly none."""
        self.broken_off_count += 1
        return part[: self._random.randrange(len(part))]

    def read_bytes(self, process, arrived_bytes):
        """How many of the arrived bytes a read returns, at least 1."""
        slow = self.slow_readers.get(process)
        if slow is not None:
            self._read_slowly_s.setdefault(process, []).append(self._loop.time())
            return min(slow[0], arrived_bytes)
        if arrived_bytes > 1 and self._random.randrange(_SHORT_READ_ONE_IN) == 0:
            return self._random.randrange(1, arrived_bytes)
        return arrived_bytes

    def forget(self, transport):
        """Remove an end of a connection that no longer exists."""
        self._open.pop(transport, None)

    def _carry(self, source, target, action):
        self.at(self.arrival_s(source, target), partial(self._land, source, target, action))

    def _land(self, source, target, action):
        if self.blocked(source, target):
            self.hold(source, target, partial(self._land, source, target, action))
        else:
            action()


def _answer(answer, server, address):
    if answer.done():
        # The caller has given up.
        return
    if server is None:
        answer.set_exception(ConnectionRefusedError(errno.ECONNREFUSED, f"{address} refused"))
    else:
        answer.set_result(server)


def _running_process():
    process = current_process()
    assert process is not None, "only a process has a network"
    return process


def _check_options(options):
    for name in ("ssl", "sock", "local_addr"):
        if options.get(name):
            raise NotImplementedError(f"{name}: the simulation speaks plain TCP only")


#: A machine and a port.
Address = tuple[str, int]


class SimServer(asyncio.AbstractServer):
    """The server that ``create_server`` returns.

    Args:
        loop: The loop that serves.
        listeners: Every listening port of the network; this one is added.
        process: The process that listens, on the machine of its name.
        port: Not in use on that machine.
        protocol_factory: Makes the protocol of an accepted connection.
    """

    def __init__(self, loop, listeners, process, port, protocol_factory):
        self.process = process
        self.address = (process.name, port)
        self.protocol_factory = protocol_factory
        self._loop = loop
        self._listeners = listeners
        listeners[self.address] = self

    @property
    def sockets(self):
        """Return this object as its own socket, because callers need only the socket's name."""
        return (self,)

    def setsockopt(self, *_):
        """Accept socket options, which the simulation does not model."""

    def getsockname(self):
        return self.address

    def dup(self):
        return nullcontext(self)

    def accept(self):
        """Report an empty backlog, because the simulation accepts each connection at once."""
        raise BlockingIOError

    def close(self):
        """Stop listening. Open connections stay."""
        if self.is_serving():
            del self._listeners[self.address]

    def is_serving(self):
        return self._listeners.get(self.address) is self

    async def serve_forever(self):
        try:
            await self._loop.create_future()
        finally:
            self.close()

    async def wait_closed(self):
        """Do nothing, because closing takes no time."""
