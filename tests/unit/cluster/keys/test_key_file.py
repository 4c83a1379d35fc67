"""Key files are used completely, or rejected."""

import base64
import errno
import os
from pathlib import Path

import pytest

from cluster.errors import UsageError
from cluster.keys.key_file import add_key, generate_key, parse_keys, read_keys
from tests.support.backups import new_keys

TEXT, (OTHER,) = generate_key(), new_keys().recipients
PUBLIC, PRIVATE = TEXT.split()[-2:]


def test_first_key_and_further_recipients_encrypt_and_all_keys_decrypt(tmp_path):
    path = tmp_path / "backup.key"
    path.write_text(f"\ufeff{TEXT}\n #Recipient:  {OTHER} \n", newline="\r\n")
    assert set(read_keys(path).recipients) == {PUBLIC, OTHER}
    path.write_text(f"{TEXT}# recipient: {OTHER}")
    keys = add_key(path)
    assert keys.recipients == read_keys(path).recipients
    assert set(keys.recipients) == {str(keys.identities[0].to_public()), OTHER}
    assert (keys.can_decrypt([PUBLIC]), keys.can_decrypt([OTHER])) == (True, False)
    assert path.stat().st_mode & 0o777 == 0o600
    assert "SECRET" not in repr(keys)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "# only a comment\n",
        PRIVATE[:-1],
        f"{TEXT}{OTHER}\n",
        f"{TEXT}# recipient: {OTHER[:-1]}\n",
        f"{TEXT}# recipients: {OTHER} {PUBLIC}\n",
        f"{TEXT}# recipient: {PRIVATE}\n",
    ],
    ids=["empty", "comment", "cut key", "bare recipient", "cut recipient", "two", "private"],
)
def test_invalid_file_is_rejected_unchanged_and_never_quoted(tmp_path, text):
    with pytest.raises(UsageError, match=r"the\.key") as raised:
        parse_keys(text, "the.key")
    assert PRIVATE[20:40] not in str(raised.value)
    (tmp_path / "file").write_text(text)
    with pytest.raises(UsageError):
        add_key(tmp_path / "file")
    assert (tmp_path / "file").read_text() == text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r", "\u200b\u00a0\n\t", "\n\ufeff"])
def test_file_works_as_editors_and_browsers_save_it(tmp_path, encoding, newline):
    text = f"{TEXT}# recipient: {OTHER}".replace("\n", newline)
    (path := tmp_path / "key").write_bytes(text.encode(encoding))
    assert set(read_keys(path).recipients) == {PUBLIC, OTHER}
    add_key(path)
    assert PRIVATE in path.read_text(encoding="ascii").splitlines()


CAUSES = {
    "post-quantum": PRIVATE.replace("KEY-", "KEY-PQ-"),
    "has a post-quantum": f"{TEXT}# recipient: age1pq1{OTHER[4:]}",
    "plugin": PRIVATE.replace("SECRET-KEY", "PLUGIN-YUBIKEY"),
    "hardware token": f"{TEXT}# recipient: age1yubikey1{OTHER[4:]}",
    "SSH": "-----BEGIN OPENSSH PRIVATE KEY-----\n",
    "SSH key": f"{TEXT}# recipient: ssh-ed25519 AAAA",
    "passphrase": "age-encryption.org/v1\n-> scrypt\0",
    "Base64": base64.b64encode(TEXT.encode()).decode(),
    "wrapped": f"{PRIVATE[:72]}\n{PRIVATE[72:]}",
    "colour codes": f"\x1b[1m{PRIVATE}",
    "mistyped": f"{PRIVATE[:-1]}O",
    "quotes": f'KEY="{PRIVATE}"',
    "line breaks were lost": TEXT.replace("\n", " "),
    "cannot decrypt": f"Public key: {PUBLIC}",
    "not a text file": "PK\x03\x04",
    "still encrypts": f"{TEXT}# recipient: {OTHER}\n# removed: {OTHER}",
}


@pytest.mark.parametrize("cause", CAUSES)
def test_error_names_the_cause_but_not_the_key(tmp_path, cause):
    (tmp_path / "key").write_text(CAUSES[cause])
    with pytest.raises(UsageError) as raised:
        read_keys(tmp_path / "key")
    assert cause in str(raised.value).replace(str(tmp_path), "")
    assert PRIVATE[20:30] not in str(raised.value)


@pytest.mark.parametrize("function", [read_keys, add_key])
def test_key_in_place_of_a_path_is_rejected(tmp_path, function):
    with pytest.raises(UsageError, match="in place of a key file"):
        function(tmp_path / PRIVATE)
    assert not any(tmp_path.iterdir())


def test_key_can_come_from_a_pipe():
    source, sink = os.pipe()
    os.write(sink, TEXT.encode())
    os.close(sink)
    with os.fdopen(source):
        keys = read_keys(Path(f"/dev/fd/{source}"))
    assert (keys.text, keys.exposure) == (TEXT, "")


def test_rotation_destroys_no_key_even_on_a_full_disk(tmp_path, monkeypatch):
    """Regression: backup.key.new was taken for a temporary file, and deleted."""
    before = {name: add_key(tmp_path / name).text for name in ("backup.key.new", "backup.key")}

    def fail(_):
        raise OSError(errno.ENOSPC, "No space")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(UsageError, match="No space"):
        add_key(tmp_path / "backup.key")
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == before
