"""A command that finds nothing reports that the tenant or the period may be the cause."""

import json
from contextlib import closing

import pytest

from scripts.stage.cluster import LocalCluster
from tests.support.clusters import QUICK, UNTRACED

pytestmark = pytest.mark.cluster

FOUND_IN_SHOP = "Such a document exists in tenant shop. If you meant that one, pass --tenant shop."


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    """A secure cluster whose only documents are shop's: one of Ann, and a deleted one of Bob."""
    with closing(
        LocalCluster(tmp_path_factory.mktemp("tenants"), nodes=1, config=QUICK + UNTRACED)
    ) as cluster:
        cluster.stele("up", "--secure", *cluster.up_options)
        cluster.stele("token", "new", "shop", "--tenant", "shop")
        file = cluster.directory / "content"
        file.write_text("text")
        cluster.stele("put", str(file), "--tenant", "shop", "--key", "k", "--subject", "ann")
        cluster.stele("put", str(file), "--tenant", "shop", "--key", "old", "--subject", "bob")
        cluster.stele("rm", "--tenant", "shop", "--key", "old")
        cluster.stele(
            "backup", str(cluster.directory / "backup"), "--plaintext", "--allow-same-disk"
        )
        yield cluster


@pytest.fixture
def errors_of(secure):
    """Return the messages of a command."""
    return lambda line, code: " ".join(secure.stele(*line.split(), exit_code=code).stderr.split())


@pytest.mark.parametrize(
    ("command", "code"), [("get", 1), ("take", 1), ("recover", 1), ("owners", 0), ("trace", 1)]
)
def test_miss_names_the_tenant_that_has_the_document(errors_of, command, code):
    assert FOUND_IN_SHOP in errors_of(f"{command} --key k", code)


def test_tombstone_in_the_wrong_tenant_does_not_hide_the_cause(errors_of):
    assert FOUND_IN_SHOP in errors_of("rm --key k --tenant other", 0)
    assert FOUND_IN_SHOP in errors_of("get --key k --tenant other", 1)


@pytest.mark.parametrize(
    ("line", "code", "advice"),
    [
        ("get --key unused", 1, "searched the default tenant. Check the id or key, and --tenant."),
        ("rm --key absent", 0, "Check the id or key, and --tenant."),
        ("export - --subject ann", 0, "Check the subject's exact spelling, and --tenant."),
        ("export - --tenant shpo", 0, "in tenant shpo. Check the tenant's exact spelling."),
    ],
)
def test_miss_advises_checking_the_tenant(errors_of, line, code, advice):
    assert advice in errors_of(line, code)


def test_error_for_a_document_that_the_tenant_has_does_not_blame_the_tenant(errors_of):
    assert errors_of("recover --key k --tenant shop", 1).endswith("is not deleted.")


IN_SHOP = "in tenant shop. If you meant those, pass --tenant shop."
MISSPELT = "token or quota names the tenant shpo; the known tenants are shop"
RECOVERY_WINDOW = "has passed its recovery window"


@pytest.mark.parametrize(
    ("line", "code", "advice"),
    [
        ("recover --since 1h --subject bob", 0, IN_SHOP),
        ("recover --since 1h --tenant shpo", 0, IN_SHOP),
        ("recover --since 1h --tenant shpo", 0, MISSPELT),
        ("recover --since +1h", 0, "the period starts in the future"),
        ("recover --since +1h", 0, "1 matching document was deleted before that period"),
        ("recover --since 3h --until 2h", 0, "deleted after that period in tenant shop, at 20"),
        ("recover --since 2001-01-01 --until 2001-01-02", 0, "UTC. a time without a zone is"),
        ("recover --since now --subject bob", 0, "deleted before that period in tenant shop"),
        ("recover --since 1h --subject ann --tenant shop", 0, RECOVERY_WINDOW),
        ("export FILE --subject ann", 0, IN_SHOP),
        ("export FILE --subject ann --from backup", 0, IN_SHOP),
        ("export FILE --tenant shpo", 0, IN_SHOP),
        ("export FILE --since now", 0, "1 matching document was created before that period"),
        ("export FILE --until 1h --tenant shop --subject ann", 0, "created after that period"),
        ("export FILE --since 1h --until 2h", 0, "the period is empty"),
        ("erase --subject ann", 1, IN_SHOP),
        ("erase --subject ann --missing-ok --dry-run", 0, IN_SHOP),
        ("erase --tenant shpo --all --dry-run", 1, MISSPELT),
    ],
)
def test_empty_result_explains_itself_in_json(secure, tmp_path, line, code, advice):
    words = line.replace("FILE", str(tmp_path / "out.jsonl")).split()
    result = json.loads(secure.stele(*words, "-o", "json", exit_code=code).stdout)
    assert advice in " ".join(result["pending" if "erase" in words else "warnings"])
