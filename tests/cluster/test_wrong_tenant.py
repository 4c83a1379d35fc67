"""A command that finds nothing reports that the tenant may be the cause."""

from contextlib import closing

import pytest

from scripts.stage.cluster import LocalCluster
from tests.support.clusters import QUICK

pytestmark = pytest.mark.cluster

FOUND_IN_SHOP = "Such a document exists in tenant shop. If you meant that one, pass --tenant shop."


@pytest.fixture(scope="module")
def errors_of(tmp_path_factory):
    """Return the messages of a command, on a secure cluster whose only document is shop's."""
    with closing(
        LocalCluster(tmp_path_factory.mktemp("tenants"), nodes=1, config=QUICK)
    ) as cluster:
        cluster.stele("up", "--secure", *cluster.up_options)
        cluster.stele("token", "new", "shop", "--tenant", "shop")
        file = cluster.directory / "content"
        file.write_text("text")
        cluster.stele("put", str(file), "--tenant", "shop", "--key", "k", "--subject", "ann")
        yield lambda line, code: " ".join(
            cluster.stele(*line.split(), exit_code=code).stderr.split()
        )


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
