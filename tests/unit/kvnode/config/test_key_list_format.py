"""A list of node keys is read as people paste and save it, or the error names the cause."""

import gzip
import re
from base64 import b64encode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.config.key_list_format import parse_key_list
from kvnode.storage.sealing.node_keys import LISTED_KEYS_MAX

KEY = bytes(range(200, 232))
HEX = KEY.hex()


@given(
    st.lists(st.binary(min_size=32, max_size=32), min_size=1, max_size=LISTED_KEYS_MAX),
    st.text(" \t\n\xa0\u200b\ufeff", max_size=3),
    st.sampled_from(["\n", "\r\n", "\r"]),
    st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32"]),
    st.sampled_from([str.lower, str.upper]),
)
def test_a_list_is_read_however_it_was_saved(keys, padding, line_end, encoding, case):
    text = f"{padding}{line_end}{padding}".join(case(key.hex()) for key in keys) + padding
    assert parse_key_list(text.encode(encoding)) == keys


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("\n", "has 0 keys"),
        (f"{HEX}\n" * (LISTED_KEYS_MAX + 1), "must have 1 to"),
        (f"{HEX}\n# old", "line 2 is a comment"),
        (f"{HEX[:60]}\n{HEX[60:]}", "60 digits instead of 64"),
        (f"{HEX}0", "65 digits"),
        (f"{HEX} {HEX}", "several keys"),
        (HEX + HEX, "several keys"),
        (f'"{HEX}"', "quotes"),
        *((form.format(HEX), "other text") for form in ("KEY={}", "0x{}", "{} # new", "{}\\n")),
        (KEY.hex(":"), "separators"),
        (f"O{HEX[1:]}", "not hexadecimal"),
        ("9b07e4", "name of a key"),
        (b64encode(KEY), "Base64"),
        (b64encode(HEX.encode()), "Base64"),
        ("AGE-SECRET-KEY-1QQQ", "for backups"),
        ("-----BEGIN PRIVATE KEY-----", "PEM"),
        (KEY, "not text"),
        pytest.param(gzip.compress(HEX.encode(), mtime=0), "compressed", id="gzip"),
    ],
)
def test_any_other_list_is_rejected_with_its_cause_and_is_not_quoted(content, cause):
    with pytest.raises(ValueError, match=cause) as raised:
        parse_key_list(content if isinstance(content, bytes) else content.encode())
    assert not re.search(r"[0-9a-f]{6}|\S{15}", str(raised.value))
