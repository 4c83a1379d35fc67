"""`stele backup` rejects options that would have no effect, and mistyped targets."""

import pytest

from tests.support.commands import stele


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("", "stele backup TARGET"),
        ("--follow", "TARGET --follow"),
        ("- --follow", "TARGET --follow"),
        ("verify b --follow", "TARGET --follow"),
        ("b --interval 1", "need --follow"),
        ("b --take-over", "need --follow"),
        ("b --follow --interval 0", "out of range"),
        ("b --follow --interval nan", "out of range"),
        ("b --follow --unfollow", "on its own"),
        ("verify b --allow-same-disk", "DIRECTORY --allow-same-disk"),
        ("list", "pass ./list"),
        ("status --follow", "pass ./status"),
        ("s3:/backups", "pass ./s3:/backups"),
        ("nas:backups/stele", "pass ./nas:backups/stele"),
        ("b --accept-loss", "on its own"),
        ("--accept-loss --unfollow", "on its own"),
    ],
)
def test_invalid_options_are_rejected(arguments, message, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    _, errors = stele(capsys, "backup", *arguments.split(), exit_code=2)
    assert message in errors
    assert not [*tmp_path.iterdir()]
