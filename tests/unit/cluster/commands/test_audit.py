"""``stele audit`` reports what it found and what it could not check, and never prints the text."""

import json
import os
import shutil

import pytest

from kvnode.storage.database import create_database
from kvnode.storage.sealing.node_keys import NodeKey, NodeKeys
from tests.contract.databases import put_sealed
from tests.support.clusters import typed


@pytest.fixture
def audit(tmp_path):
    create_database(tmp_path / "a1", {})
    put_sealed(tmp_path / "a1", {b"h1": b"swordfish", b"h2": b"erased text"})
    put_sealed(tmp_path / "a1", {b"h2": None})

    def run(*words, text=b""):
        code, out, err = typed(["audit", *words], tmp_path, text)
        assert "swordfish" not in out + err
        return code, out + err

    return run


@pytest.mark.parametrize(
    "text",
    [b"swordfish", b"swordfish\n", b"\xef\xbb\xbfswordfish\r\n", "swordfish\r\n".encode("utf-16")],
)
def test_a_live_text_is_found(audit, text):
    code, output = audit("a1", text=text)
    assert (code, "whose sealing key still exists" in output) == (1, True)


def test_an_erased_text_is_not_found(audit):
    code, output = audit("a1", text=b"erased text")
    assert (code, "1 opened, 1 without a sealing key" in output) == (0, True)
    assert "Not found.\nAn audit cannot see deleted files" in output


def test_each_line_of_a_file_is_reported_by_its_number(audit, tmp_path):
    (tmp_path / "texts").write_bytes(b"erased text\n\nswordfish\n")
    (tmp_path / "a1" / "notes \udcff [bold]").write_bytes(b"swordfish")
    code, output = audit("a1", "texts", "--lines", "-o", "json")
    result = json.loads(output)
    assert (code, result["complete"]) == (1, True)
    assert [(item["text"], item["sealed"]) for item in result["found"]] == [(3, True), (3, False)]
    assert r"line 3 in a1/notes \xff [bold], in plaintext" in audit("a1", "texts", "--lines")[1]


def test_a_copy_without_its_key_files_does_not_pass(audit, tmp_path):
    for path in tmp_path.glob("a1/KEYS.*"):
        path.unlink()
    code, output = audit("a1", text=b"swordfish")
    assert (code, "Not checked: a1/KEYS.0: a key file is missing" in output) == (1, True)
    assert not json.loads(audit("a1", "-o", "json", text=b"swordfish")[1])["complete"]


def pack(kind):
    return lambda directory: shutil.move(shutil.make_archive(directory, kind, directory), directory)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda copy: [os.truncate(path, 0) for path in copy.glob("KEYS.*")], "are truncated"),
        (lambda copy: [os.truncate(path, 5000) for path in copy.glob("KEYS.*")], "are truncated"),
        (lambda copy: [path.unlink() for path in copy.glob("*.log")], "lacks its *.log"),
        (pack("tar"), "is an archive"),
        (pack("bztar"), "is compressed"),
    ],
)
def test_a_search_that_could_not_see_everything_does_not_pass(audit, tmp_path, change, reason):
    change(tmp_path / "a1")
    code, output = audit("a1", text=b"erased text")
    assert (code, reason in output, "Not found.\n" in output) == (1, True, False)


def test_stray_white_space_gets_a_warning(audit):
    assert "Warning" not in audit("a1", text=b"erased text\n")[1]
    assert "ends with white space" in audit("a1", text=b"swordfish    \n")[1]


def test_the_key_files_of_another_database_do_not_pass(audit, tmp_path):
    create_database(tmp_path / "a2", {})
    put_sealed(tmp_path / "a2", {b"h1": b"other"})
    for path in tmp_path.glob("a2/KEYS.*"):
        shutil.copy(path, tmp_path / "a1")
    code, output = audit("a1", text=b"swordfish")
    assert (code, "no sealed value opens" in output) == (1, True)


@pytest.mark.parametrize(
    ("words", "text", "reason"),
    [
        (["a2"], b"text", "not a directory"),
        (["a1"], b"\n", "is empty"),
        (["a1", "--keys", "nothing"], b"text", "Cannot read nothing"),
        (["a1", "--keys", "a1"], b"text", "a1 has no key"),
        (["a1", "--keys", "a1/CURRENT"], b"text", "is not a list of node keys"),
        (["a1", "--keys", "ab" * 32], b"text", "needs a path"),
        (["a1", "swordfish"], b"", "cannot read the file with the text"),
    ],
)
def test_invalid_input_is_rejected(audit, words, text, reason):
    code, output = audit(*words, text=text)
    assert (code, reason in output) == (2, True)


@pytest.mark.parametrize("own", [[], [b"k" * 32]], ids=["derived", "own"])
def test_a_wrapped_directory_needs_its_keys_which_a_cluster_directory_provides(
    audit, tmp_path, own
):
    secret, var = b"s" * 32, tmp_path / "other"
    keys, directory = NodeKeys(secret, [*map(NodeKey, own)]), var / "nodes" / "a1"
    directory.parent.mkdir(parents=True)
    create_database(directory, {})
    put_sealed(directory, {b"h1": b"swordfish"}, keys)
    (var / "cluster.secret").write_text(secret.hex())
    (var / "cluster.toml").write_text('[storage]\nnode_keys = "../{node}.keys"\n')
    (tmp_path / "a1.keys").write_text("".join(key.hex() for key in own))
    shutil.copytree(directory, tmp_path / "copy")

    code, output = audit("copy", text=b"absent")
    assert (code, "ot found" in output) == (1, False)
    assert f"lacks the node key {keys.listed[0].name}" in output
    result = json.loads(audit("copy", "-o", "json", text=b"absent")[1])
    assert (result["complete"], result["missing_node_keys"]) == (False, [keys.listed[0].name])
    for words in (
        ["other"],
        ["other/nodes/a1"],
        ["copy", "--cluster", "other"],
        ["copy", "--keys", "other"],
        ["copy", "--keys", "a1.keys" if own else "other/cluster.secret"],
    ):
        assert "whose sealing key still exists" in audit(*words, text=b"swordfish")[1]
        assert audit(*words, text=b"absent")[0] == 0
