"""Ports on loopback for servers that must be told their port before they start."""

import socket


def free_ports(count: int) -> list[int]:
    """Return ports that the kernel will give to no other socket for a minute.

    A port that is merely closed again can go to any process that binds port 0, before the server
    has started. Each of these is left in TIME_WAIT, so only a server that asks for it by number and
    sets SO_REUSEADDR gets it, as servers generally do.
    """
    return [_port_in_time_wait() for _ in range(count)]


def _port_in_time_wait() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        with socket.create_connection(address, timeout=60):
            # TIME_WAIT falls to the side that closes first.
            listener.accept()[0].close()
    return int(address[1])
