"""A recovery key restores in any form that still has all its characters."""

import base64
import json
import textwrap

import pytest

from cluster.errors import UsageError
from cluster.keys.key_file import parse_keys
from cluster.keys.recovery_key import (
    format_recovery_key,
    is_recovery_key,
    recover_identity,
    without_secrets,
)
from kvnode.topology.ids import fingerprint_secret
from tests.support.backups import new_keys

SECRET = bytes(range(200, 232)).hex()
(SAFE,) = new_keys().recipients
KEYS = parse_keys(f"{new_keys(new_keys(), new_keys()).text}# recipient: {SAFE}", "backup.key")
TEXT, PRIVATE = format_recovery_key(KEYS, SECRET), str(KEYS.identities[1])


def wrapped(text, width, prefix=""):
    lines = (piece for line in text.splitlines() for piece in textwrap.wrap(line, width))
    return "".join(f"{prefix}{line}\n" for line in lines)


FORMS = {
    "spaces": TEXT.replace("\n", " "),
    "spaces, repaired as advised": TEXT.replace("\n", " ").replace(" AGE-", "\nAGE-"),
    "no breaks": TEXT.replace("\n", ""),
    "commas": TEXT.replace("\n", ","),
    "wrapped": wrapped(TEXT, 72),
    "wrapped narrowly": wrapped(TEXT, 30),
    "quoted reply": wrapped(TEXT, 60, "> "),
    "wrapped comment": TEXT.replace(SECRET, f"{SECRET[:40]}\n# {SECRET[40:]}"),
    "json": json.dumps({"notes": TEXT}),
    "csv": f'name,notes\nstele,"{TEXT}"\n',
    "markdown": f"My key:\n```\n{TEXT}```\n",
    "html": "<html><p>" + TEXT.replace("\n", "<br>").replace(" ", "&nbsp;") + "</p></html>",
    "rtf": "{\\rtf1\\ansi " + TEXT.replace("\n", "\\par ") + "}",
    "headings": TEXT.replace("# ", ""),
    "lower case": TEXT.lower().replace("\n", " "),
    "dashes": TEXT.replace("-", "\u2013"),
    "base64": base64.encodebytes(TEXT.encode()).decode(),
    "no label": TEXT.replace("# cluster secret: ", ""),
    "groups": TEXT.replace(SECRET, " ".join(textwrap.wrap(SECRET, 4))),
}


@pytest.mark.parametrize("form", FORMS)
def test_pasted_key_has_every_part_of_the_original(form):
    keys = parse_keys(FORMS[form], "saved.key")
    identity = recover_identity(keys, "", fingerprint_secret(bytes.fromhex(SECRET)), 0)
    assert identity.secret == SECRET
    assert [*map(str, keys.identities)] == [*map(str, KEYS.identities)]
    assert keys.recipients == KEYS.recipients
    assert SECRET[:16] not in without_secrets(keys.text).replace(" ", "")


@pytest.mark.parametrize("part", [PRIVATE, SAFE], ids=["key", "recipient"])
def test_no_key_or_recipient_is_dropped(part):
    damaged = part[:30] + part[31:]
    with pytest.raises(UsageError):
        parse_keys(TEXT.replace(part, damaged).replace("\n", " "), "saved.key")


def test_checksum_in_a_comment_is_no_secret():
    assert not is_recovery_key(parse_keys(f"# sha256 {SECRET}\n{KEYS.text}", "backup.key"))
