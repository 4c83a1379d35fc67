"""A token is renewed from its file, and stays what it is."""

import json
import os
import time
from contextlib import closing

import jwt
import pytest

from cluster.admin.api import RequestRejected
from cluster.admin.cluster import Cluster
from cluster.deployment.host_file import HostFile
from cluster.directory import ClusterDirectory
from cluster.hosts import renewed_tokens
from kvnode.config.secret import read_secret
from kvnode.security.tokens import Grant, Scope, TokenSigner
from kvnode.views import routes
from kvnode.views.token_files import FiledToken, encode_token_file
from tests.cluster.served import Served
from tests.support.clusters import typed

pytestmark = pytest.mark.cluster

DAY_S = 86_400


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with closing(Served(tmp_path_factory.mktemp("tokens"))) as served:
        served.start("--secure", "--no-token")
        yield served


def claims_of(file):
    return jwt.decode(file.read_text().strip(), options={"verify_signature": False})


def sign(node, file, name, age_days, secret=None):
    """Write a token for 90 days that was issued some time ago."""
    var = ClusterDirectory(node.root / "var")
    signer = TokenSigner(secret or read_secret(var.secret_file), var.settings().cluster_id)
    issued_s = int(time.time() - age_days * DAY_S)
    scopes = frozenset({Scope.READ, Scope.TAKE})
    file.write_text(signer.sign(Grant(name, "shop", scopes, issued_s, issued_s + 90 * DAY_S)))
    return file


@pytest.mark.parametrize(
    ("age_days", "is_due"), [(0, False), (29, False), (31, True), (399, True), (-700, True)]
)
def test_renewal_changes_only_the_dates(node, tmp_path, age_days, is_due):
    file = sign(node, tmp_path / "shop", "shop", age_days)
    file.chmod(0o604)
    if not os.geteuid():
        os.chown(file, 1234, 5678)
    old, before = claims_of(file), file.stat()
    result = json.loads(node.stele("token", "renew", "--if-due", str(tmp_path), "-o", "json"))
    assert result["renewed" if is_due else "skipped"] == [str(file)]
    new, after = claims_of(file), file.stat()
    assert new == old | {"iat": new["iat"], "exp": new["iat"] + 90 * DAY_S}
    assert abs(new["iat"] - time.time()) < 600 if is_due else new == old
    assert (after.st_uid, after.st_gid, after.st_mode) == (*before[4:6], before.st_mode)
    assert [*tmp_path.iterdir()] == [file]


def test_bad_files_stay_as_they_are_and_do_not_stop_the_others(node, tmp_path):
    node.stele("token", "revoke", "gone")
    bad = {
        sign(node, tmp_path / "a", "gone", 40): "were revoked",
        sign(node, tmp_path / "b", "gone", -40): "were revoked",
        sign(node, tmp_path / "c", "shop", 401): "over 400 days old",
        sign(node, tmp_path / "d", "shop", 40, secret=bytes(32)): "signature is invalid",
        tmp_path / "e": "one token and nothing else",
    }
    (tmp_path / "e").write_bytes(b"TOKEN=\xff\n")
    contents, good = [file.read_bytes() for file in bad], sign(node, tmp_path / "z", "shop", 40)
    output = " ".join(node.stele("token", "renew", str(tmp_path), exit_code=1).split())
    for file, reason in bad.items():
        assert reason in output.partition(f"{file} was not renewed: ")[2].partition("stele: ")[0]
    assert [file.read_bytes() for file in bad] == contents
    assert claims_of(good)["exp"] > time.time() + 89 * DAY_S


@pytest.mark.skipif(os.geteuid(), reason="needs root")
def test_only_own_links_are_followed(node, tmp_path):
    file, link = sign(node, tmp_path / "file", "shop", 40), tmp_path / "link"
    old = file.read_text()
    link.symlink_to(file.name)
    os.lchown(link, 1234, 1234)
    for words, code in ((["renew"], 1), (["new", "shop", "--tenant", "shop", "--file"], 2)):
        assert "link" in node.stele("token", *words, str(link), exit_code=code)
    assert file.read_text() == old
    os.lchown(link, 0, 0)
    node.stele("token", "renew", str(link))
    assert (link.is_symlink(), file.read_text() == old) == (True, False)


def test_a_name_with_two_tenants_gets_warnings(node, tmp_path):
    def codes():
        _, out, _ = typed(["doctor", "-o", "json"], node.root)
        return [finding["code"] for finding in json.loads(out)["findings"]]

    file = tmp_path / "new" / "token"
    for _ in range(2):
        code, out, err = typed(["token", "new", "app", "--file", str(file)], node.root)
        assert (code, out, "also has" in err) == (0, "", False)
    assert (claims_of(file)["sub"], file.stat().st_mode & 0o777) == ("app", 0o640)
    assert "token-tenants" not in codes()
    code, _, err = typed(["token", "new", "app", "--tenant", "shop"], node.root)
    assert (code, "app also has a valid token of the default tenant" in err) == (0, True)
    assert "token-tenants" in codes()
    node.stele("token", "revoke", "app")
    assert "token-tenants" not in codes()
    for tenant in ("shop", "blog"):
        node.stele("token", "new", "each", "--tenant", tenant)
    assert "Pass --tenant" in node.stele("token", "new", "each", exit_code=2)
    findings = json.loads(typed(["doctor", "-o", "json"], node.root)[1])["findings"]
    assert [each["severity"] for each in findings if each["code"] == "token-tenants"] == ["note"]


def test_a_replacement_issues_the_files_that_the_lost_host_renewed(node, tmp_path, monkeypatch):
    """Regression: it renewed no token until somebody had copied its file back."""
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()

    def stele(*words):
        code, output, errors = typed(["token", *map(str, words)], node.root)
        assert not code, errors
        return output

    monkeypatch.setattr(HostFile, "tokens_directory", old)
    stele("new", "till", "--allow=create,delete", "--file", old / "till 1")
    stele("new", "till", "--allow=read", "--days=7", "--file", old / "till 1")
    stele("new", "elsewhere", "--file", tmp_path / "elsewhere")
    stele("new", "fired", "--file", old / "fired")
    stele("revoke", "fired")
    (old / "fired").unlink()
    copied = sign(node, old / "copied", "shop", 1)
    for expected in ([str(copied)], []):
        assert json.loads(stele("renew", "--if-due", old, "-o", "json"))["renewed"] == expected

    cluster = Cluster(ClusterDirectory(node.root / "var"))
    assert renewed_tokens.issue_missing(cluster, new) == [new / "copied", new / "till 1"]
    for file in old.iterdir():
        lost, issued = claims_of(file), claims_of(new / file.name)
        lifetime_s = lost["exp"] - lost["iat"]
        assert issued == lost | {"iat": issued["iat"], "exp": issued["iat"] + lifetime_s}
    assert renewed_tokens.issue_missing(cluster, new) == []


@pytest.mark.parametrize("name", ["../passwd", "/etc/passwd", ".hidden", ""])
def test_no_record_names_a_file_outside_the_directory(node, name):
    entry = encode_token_file(name, FiledToken("shop", "", ["read"], 1, 2**33), 1)
    with pytest.raises(RequestRejected, match="not a key of token files"):
        Cluster(ClusterDirectory(node.root / "var")).send_to_any(
            routes.RESTORE_ACCESS(body=[entry])
        )
