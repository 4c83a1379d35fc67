"""``stele load --by-name`` stores files so that ``/objects/NAME`` returns them byte for byte."""

import gzip
import json
import os
from pathlib import Path
from urllib.parse import quote
from urllib.request import Request, urlopen

import pytest

from cluster.loading.files import find_input_files
from cluster.loading.formats import InputOptions
from cluster.loading.sending import InputFileScanner, LoadError
from docservice.standin import server as standin
from kvnode.config.template import render_cluster_file
from tests.support.commands import SETTINGS, stele

TEXT, BINARY = "text/plain; charset=utf-8", "application/octet-stream"
#: The content and the expected media type, by name.
FILES = {
    "index.html": ("<p>Größe".encode(), "text/html; charset=utf-8"),
    "a/b/LOGO.PNG": (b"\x89PNG\0", "image/png"),
    "a/two words+100%25?#.md": (b"# a", "text/markdown; charset=utf-8"),
    "caf\u00e9": (b"composed", TEXT),
    "cafe\u0301": (b"decomposed", TEXT),
    "line\nbreak": (b"composed", TEXT),
    "empty": (b"", TEXT),
    "windows.txt": (b"\xef\xbb\xbfa\r\n", TEXT),
    "latin.txt": (b"Gr\xf6\xdfe", "text/plain"),
    "docs.json": (b'{"content": "a"}', "application/json"),
    "a.tar.gz": (gzip.compress(b"a", mtime=0), "application/gzip"),
    "art": (b"a\n%\nb\n", TEXT),
    "art.dat": (b"\0\0\0\2", BINARY),
}


@pytest.fixture
def url():
    with standin.server() as url:
        yield url


@pytest.fixture
def site(tmp_path):
    for name, (content, _) in FILES.items():
        (path := tmp_path / "site" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    return tmp_path / "site"


@pytest.fixture
def load(capsys, url):
    def run(*arguments, exit_code=0):
        options = ("--by-name", "--url", url, "-o", "json", *map(str, arguments))
        return json.loads(stele(capsys, "load", *options, exit_code=exit_code)[0])

    return run


def fetch(url, name):
    with urlopen(f"{url}/objects/{quote(name)}", timeout=10) as response:
        return response.read(), response.headers["Content-Type"]


def keys(result):
    return {row["idempotency_key"] for row in result["stored"]}


def test_files_are_served_unchanged_and_stored_once(load, url, site):
    assert load(site)["created"] == len(FILES)
    assert {name: fetch(url, name) for name in FILES} == FILES
    again = load(site, site)
    assert (again["created"], again["already_there"]) == (0, len(FILES))


def test_changed_file_is_rejected_and_the_advised_prefix_stores_it(load, url, site):
    load(site)
    (site / "art").write_bytes(b"new")
    [rejection] = load(site, exit_code=1)["refused_by_cluster"]["first"]
    assert "--prefix such as v2/" in rejection["reason"]
    load(site, "--prefix", "v2/")
    assert (fetch(url, "art"), fetch(url, "v2/art")) == (FILES["art"], (b"new", TEXT))


def test_uploaded_file_counts_as_stored_unless_a_media_type_is_requested(load, url, site):
    upload = Request(f"{url}/objects/art", FILES["art"][0], {"Content-Type": "a/b"}, method="PUT")
    urlopen(upload, timeout=10).close()
    assert load(site / "art")["already_there"] == 1
    assert load(site / "art", "--media-type", "c/d", exit_code=1)["refused_by_cluster"]["count"]


def test_links_are_stored_under_their_own_names(load, url, site):
    links = {"art.u8": "art", "latest": "a/b", "up": "..", "a/b/top": "../..", "a/next": "../c"}
    (site / "c").mkdir()
    (site / "c/other").symlink_to("../a/b")
    (site / ".env").write_text("secret")
    for name, target in links.items():
        (site / name).symlink_to(target)
    assert keys(load(site)) - FILES.keys() == {"art.u8", "latest/LOGO.PNG", "c/other/LOGO.PNG"}
    assert fetch(url, "art.u8") == FILES["art"]
    assert ".env" in keys(load(site, "--hidden"))


@pytest.mark.parametrize("mode", [["--by-name"], ["--format", "binary"]])
def test_unusable_files_are_listed_and_do_not_stop_the_load(capsys, tmp_path, url, mode):
    (tmp_path / "good").write_text("a")
    (tmp_path / "large").write_bytes(bytes(2049))
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / os.fsdecode(b"\xff\x1b[2J")).symlink_to("nowhere")
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "to-pipe").symlink_to("pipe")
    out, errors = stele(capsys, "load", *mode, "--url", url, str(tmp_path), exit_code=1)
    assert "3 refused for the reasons above, 1 accepted" in errors
    assert "pipe: not a regular file" in errors
    assert "\\udcff\\x1b[2J: cannot be read" in out


def test_name_that_cannot_be_a_key_is_rejected(load, tmp_path):
    (directory := tmp_path / ("é" * 100)).mkdir()
    for name in ("a" * 54, "a" * 55, os.fsdecode(b"\xff")):
        (directory / name).write_text("a")
    result = load(tmp_path, exit_code=1)
    assert result["created"] == 1
    assert [row["reason"].partition(";")[0] for row in result["refused"]["first"]] == [
        "the name has 256 bytes, but a key may have 255",
        "the name is not valid UTF-8",
    ]


def test_two_directories_cannot_share_a_name_silently(load, site):
    (site / "a/art").write_text("other")
    [rejection] = load(site, site / "a", exit_code=1)["refused"]["first"]
    assert "has the same name" in rejection["reason"]


def test_directory_of_ordinary_files_gets_the_advice_to_load_by_name(capsys, site):
    assert "pass --by-name" in stele(capsys, "load", "--dry-run", str(site), exit_code=1)[1]


def test_tenant_is_not_ignored_if_a_url_is_given(capsys, tmp_path, url, site):
    (tmp_path / "cluster.toml").write_text(render_cluster_file(SETTINGS))
    options = ("--var", str(tmp_path), "--url", url, "--tenant", "shop", "--max-bytes", "2048")
    assert "no tenants" in stele(capsys, "load", *options, str(site / "art"), exit_code=2)[1]


def test_file_that_changes_after_the_scan_fails_the_load(tmp_path):
    """Otherwise the document would be neither stored nor listed."""
    (path := Path(tmp_path, "a.jsonl")).write_text('{"key": "k", "content": "old"}')
    scan = InputFileScanner(find_input_files([path]), InputOptions(), print)
    list(scan.read_and_count_documents())
    path.write_text('{"key": "k", "content": "new"}')
    with pytest.raises(LoadError, match="changed"):
        list(scan.reread_documents())
