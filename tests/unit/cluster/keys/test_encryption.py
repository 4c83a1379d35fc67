"""Streams are encrypted and decrypted completely, or an error is raised."""

import errno
import tracemalloc
from io import BytesIO
from random import Random

import pytest

from cluster.keys import encryption
from cluster.keys.encryption import DecryptionError, decrypt, encrypt
from cluster.spool import Spool
from tests.support.backups import new_keys

KEYS, CHUNK = new_keys(), 64 * 1024
SIZES = [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK + 5]


def through(function, content, target=None, keys=KEYS):
    function(BytesIO(content), target := target or BytesIO(), keys)
    return target.getvalue()


@pytest.mark.parametrize("size", SIZES)
def test_only_the_complete_file_and_the_right_key_give_the_plaintext(size):
    content = Random(size).randbytes(size)
    stored = through(encrypt, content)
    assert through(decrypt, stored) == content
    last_chunk_bytes = (size % CHUNK or min(size, CHUNK)) + 16
    cuts = [stored[:cut] for cut in (0, 30, -1, -last_chunk_bytes)]
    for corrupt in (*cuts, stored + b"x", stored[:-1] + bytes([stored[-1] ^ 1])):
        with pytest.raises(DecryptionError):
            through(decrypt, corrupt)
    with pytest.raises(DecryptionError, match="No matching keys"):
        through(decrypt, stored, keys=new_keys())


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "full"), KeyboardInterrupt()], ids=repr)
@pytest.mark.parametrize("size", SIZES[1:])
@pytest.mark.parametrize("function", [encrypt, decrypt])
def test_failure_of_the_last_write_is_raised(function, size, error):
    """Pyrage itself ignores it, and would leave a truncated file with a valid checksum."""

    class Full(BytesIO):
        def write(self, content):
            if self.tell() + len(content) >= size:
                raise error
            return super().write(content)

    content = bytes(size) if function is encrypt else through(encrypt, bytes(size))
    with pytest.raises(type(error)) as raised:
        through(function, content, Full())
    assert raised.value is error


def test_write_that_is_lost_without_an_exception_is_detected(monkeypatch):
    stored = through(encrypt, b"text")
    monkeypatch.setattr(encryption._Transfer, "write", lambda _, content: len(content))
    with pytest.raises(OSError, match="incomplete output"):
        through(encrypt, b"text")
    with pytest.raises(DecryptionError, match="incomplete output"):
        through(decrypt, stored)


@pytest.mark.slow
def test_memory_does_not_grow_with_the_file():
    with Spool() as plain, Spool() as stored, Spool() as again:
        plain.writelines([bytes(CHUNK)] * 256)
        tracemalloc.start()
        try:
            encrypt(plain, stored, KEYS)
            decrypt(stored, again, KEYS)
            peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert peak_bytes < again.size / 2 == plain.size / 2
