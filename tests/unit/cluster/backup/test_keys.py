"""Key files are used completely, or rejected."""

import pytest

from cluster.backup.keys import add_key, generate_key, parse_keys, read_keys
from cluster.errors import UsageError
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
