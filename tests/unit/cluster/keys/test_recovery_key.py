"""A recovery key restores a cluster's identity, and no update loses a key or a secret."""

import random

import pytest

from cluster.directory import ClusterDirectory
from cluster.errors import UsageError
from cluster.keys.key_file import add_key, read_keys
from cluster.keys.recovery_key import install_keys, recover_identity, write_recovery_key
from kvnode.topology.ids import fingerprint_secret
from tests.support.backups import new_keys

SECRET = "5e" * 32


def manifest_of(secret, rotations=0):
    secret_id = fingerprint_secret(bytes.fromhex(secret))
    return "ab" * 16, secret_id, rotations


@pytest.mark.parametrize("seed", range(5))
def test_no_sequence_of_clusters_and_rotations_loses_a_key_or_a_secret(tmp_path, monkeypatch, seed):
    monkeypatch.setattr("os.fsync", lambda _: None)
    var, rng, used = ClusterDirectory(tmp_path), random.Random(seed), []
    install_keys(var, new_keys().text, secret := SECRET)
    for _ in range(15):
        used.append((secret, read_keys(var.backup_key_file).recipients))
        if rng.random() < 0.2:
            var.backup_key_file.unlink()
        if rng.random() < 0.5:
            write_recovery_key(var.recovery_key_file, add_key(var.backup_key_file), secret)
        else:
            given = rng.choice([new_keys(), read_keys(var.recovery_key_file)])
            install_keys(var, given.text, secret := rng.randbytes(32).hex())
            assert read_keys(var.backup_key_file).can_decrypt(given.recipients)
        saved = read_keys(var.recovery_key_file)
        assert saved.recipients == read_keys(var.backup_key_file).recipients
        for old_secret, recipients in used:
            assert recover_identity(saved, *manifest_of(old_secret)).secret == old_secret
            assert saved.can_decrypt(recipients)
            assert old_secret not in var.backup_key_file.read_text()


def test_installing_a_key_keeps_the_one_that_is_there(tmp_path):
    var, given = ClusterDirectory(tmp_path), new_keys()
    present = add_key(var.backup_key_file)
    install_keys(var, given.text, SECRET)
    installed = read_keys(var.backup_key_file)
    assert installed.recipients == given.recipients
    assert installed.can_decrypt(present.recipients)


def test_recovered_identity_signs_with_a_new_secret_after_any_number_of_rotations(tmp_path):
    write_recovery_key(path := tmp_path / "key", new_keys(), SECRET)
    path.write_text(path.read_text().upper().rstrip(), encoding="utf-16", newline="\r\n")
    first, second = (recover_identity(read_keys(path), *manifest_of(SECRET, 3)) for _ in range(2))
    assert (first.secret, first.generation) == (SECRET, 4)
    assert len({"", SECRET, first.signing_secret, second.signing_secret}) == 4
    assert recover_identity(read_keys(path), *manifest_of("6f" * 32)) is None


def test_secret_is_never_added_to_an_ordinary_key_file(tmp_path):
    keys = add_key(path := tmp_path / "backup.key")
    with pytest.raises(UsageError, match="is not a recovery key"):
        write_recovery_key(path, keys, SECRET)
    assert path.read_text() == keys.text
