"""``stele recover --since`` on a secure node: what an operator sees, and what tenants get back."""

import json

import pytest
import stele

from scripts.stage.cluster import wait_until

pytestmark = pytest.mark.cluster

SINCE = ("recover", "--since", "2001-01-01")


@pytest.fixture
def secure(make_cluster, tmp_path):
    cluster = make_cluster(nodes=1, config=f'[log]\naccess = "{tmp_path / "access.log"}"\n')
    cluster.stele("up", "--secure", *cluster.up_options)
    return cluster


def client_of(cluster, tenant):
    scopes = "create,read,delete,read-subjects"
    token = cluster.stele("token", "new", tenant, "--tenant", tenant, "--allow", scopes).stdout
    url, root = f"https://127.0.0.1:{cluster.port_base + 101}", cluster.var.credentials.root
    return stele.Client(url, token=token.strip(), ca=root / "ca.crt")


def test_tenant_gets_its_deleted_documents_back_and_nothing_else(secure, tmp_path, monkeypatch):
    def recover(*options, **how):
        return json.loads(secure.stele(*SINCE, *options, "-o", "json", **how).stdout)

    with client_of(secure, "eu") as eu, client_of(secure, "us") as us:
        keyed = eu.put(b"\xff", key="k", subjects=["ann"], ttl_seconds=3600, media_type="a/b")
        plain, foreign = eu.create("plain", subjects=["ann"]), us.create("foreign")
        eu.take(eu.create("taken", subjects=["ann"]).id)
        eu.delete(eu.create("erased", subjects=["ann"]).id, erase=True)
        eu.secrets.withdraw(eu.secrets.create("x", purpose="login", ttl_seconds=60).handle)
        for client, document in ((eu, keyed), (eu, plain), (us, foreign)):
            client.delete(document.id)
        mine = eu.get_subject_documents("ann")
        assert {one.id for one in mine.recoverable} == {keyed.id, plain.id}

        assert "found 3 deleted documents" in secure.stele(*SINCE, "--dry-run").stdout
        assert "Pass --yes" in secure.stele(*SINCE, exit_code=2).stderr
        assert "reuse_deleted_keys" in secure.stele(*SINCE, "--with-keys", exit_code=1).stderr
        with monkeypatch.context() as patch:
            patch.setattr("cluster.terminal._has_terminal", lambda: True)
            assert (
                "nothing was recovered" in secure.stele(*SINCE, content=b"n\n", exit_code=1).stderr
            )
        assert recover("--dry-run")["counts"]["recoverable"] == 3

        secure.stele("config", "set", "documents.reuse_deleted_keys", "true")
        result = recover("--tenant", "eu", "--with-keys", "--yes")
        new_ids = {one["id"]: one["new_id"] for one in result["documents"]}
        assert (result["complete"], new_ids.keys()) == (True, {keyed.id, plain.id})
        back = eu.get(key="k")
        assert (back.id, back.data, back.media_type) == (new_ids[keyed.id], b"\xff", "a/b")
        assert (back.delete_at, back.generation) == (keyed.delete_at, 1)
        assert eu.get(new_ids[plain.id]).content == "plain"
        assert {one.id for one in eu.get_subject_documents("ann").documents} == {*new_ids.values()}
        with pytest.raises(stele.Deleted):
            us.get(foreign.id)
        repeated = recover("--tenant", "eu", "--subject", "ann", "--with-keys")
        assert {one["id"]: one["new_id"] for one in repeated["documents"]} == new_ids
        assert repeated["counts"]["already_recovered"] == 2

    def logged():
        lines = map(json.loads, (tmp_path / "access.log").read_text().splitlines())
        return [
            line["op"]
            for line in lines
            if [*map(line.get, ("via", "tenant", "outcome"))] == ["admin", "eu", "ok"]
        ]

    wait_until(lambda: logged().count("create") == 2 and logged().count("recover") >= 2)


def test_recovery_with_keys_erases_the_copy_of_an_earlier_one(secure, tmp_path):
    with client_of(secure, "eu") as eu:
        for key in ("alone", "together"):
            eu.put(key, key=key, subjects=["ann"])
            eu.delete(key=key)
        single = "recover", "--tenant", "eu", "--key", "alone"
        for words in (single, (*SINCE, "--yes")):
            warning = secure.stele(*words).stderr
            assert "will not find it" in warning
            assert "reuse_deleted_keys true" in warning
        copies = {one.content: one.id for one in eu.get_subject_documents("ann").documents}

        secure.stele("config", "set", "documents.reuse_deleted_keys", "true")
        alone = json.loads(secure.stele(*single, "--with-keys", "-o", "json").stdout)
        assert alone["erased_copies"] == [copies["alone"]]
        assert "erases 1 copy" in secure.stele(*SINCE, "--with-keys", "--dry-run").stderr
        assert eu.get(copies["together"]).content == "together"
        assert "1  erased: a copy" in secure.stele(*SINCE, "--with-keys", "--yes").stdout
        found = eu.get_subject_documents("ann")
        assert (sorted(one.key for one in found.documents), found.recoverable) == (
            sorted(copies),
            [],
        )

    def count_erasures():
        return (tmp_path / "access.log").read_text().count('"op":"erase"')

    wait_until(lambda: count_erasures() == 2)


@pytest.mark.parametrize(
    "options",
    [
        ("--yes",),
        ("--subject", "ann"),
        ("--since", "2001-01-01 14.30"),
        ("--with-keys",),
        ("--since", "1960-01-01"),
        ("--since", "2001-01-02", "--until", "2001-01-01"),
        ("--since", "2001-01-01", "--key", "k"),
    ],
)
def test_invalid_selection_is_rejected_before_any_request(make_cluster, options):
    assert "--since" in make_cluster().stele("recover", *options, exit_code=2).stderr
