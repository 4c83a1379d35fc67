"""Fixtures for all unit tests."""

import socket

import pytest

from kvnode.topology.settings import is_loopback


@pytest.fixture(autouse=True)
def only_loopback(monkeypatch):
    """Refuse connections to example hosts, which commands would ask for the cluster's members."""
    connect = socket.create_connection

    def connect_to_loopback(address, *arguments, **options):
        if not is_loopback(address[0]):
            raise ConnectionRefusedError
        return connect(address, *arguments, **options)

    monkeypatch.setattr(socket, "create_connection", connect_to_loopback)
