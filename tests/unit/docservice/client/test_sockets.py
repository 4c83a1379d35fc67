"""The client's TLS context in a process that gevent patches after the client was created."""

import ssl

import pytest

from docservice.client import Client


def patch_like_gevent(monkeypatch):
    patched = type("SSLContext", (ssl.SSLContext,), {"__module__": "gevent.ssl"})
    monkeypatch.setattr(ssl, "SSLContext", patched)
    return patched


async def test_context_of_a_ca_file_is_made_again(monkeypatch):
    def create_default_context(**_):
        return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    monkeypatch.setattr(ssl, "create_default_context", create_default_context)
    with Client("https://127.0.0.1:1", ca="ca.crt") as client:
        patched = patch_like_gevent(monkeypatch)
        assert isinstance((await client._core._open_transport()).tls_context, patched)


def test_error_names_gevent_if_the_context_is_the_programs_own(monkeypatch):
    with Client("https://127.0.0.1:1", ca=ssl.create_default_context()) as client:
        patch_like_gevent(monkeypatch)
        with pytest.raises(ValueError, match="before gevent patched ssl"):
            client.get(key="any")
