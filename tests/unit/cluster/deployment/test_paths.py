"""The cluster and the credentials that an installed host gives its commands."""

import os
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.deployment import paths
from cluster.errors import UsageError


@pytest.fixture
def host(tmp_path, monkeypatch):
    for name in ("PROGRAM_LINK", "DEFAULTS_FILE", "S3_FILE"):
        monkeypatch.setattr(paths, name, tmp_path / name)
    paths.PROGRAM_LINK.symlink_to(paths.own_program())
    paths.DEFAULTS_FILE.write_text("STELE_CLUSTER=/data\n")
    paths.S3_FILE.write_text('# Ours\nAWS_ACCESS_KEY_ID = "key"\nAWS_ENDPOINT_URL=https://s3/\n')


def environment_after(**given):
    with patch.dict(os.environ, given, clear=True):
        paths.apply_host_defaults()
        return dict(os.environ)


def test_an_installed_host_has_a_cluster_and_credentials(host):
    assert environment_after() == {
        "STELE_CLUSTER": "/data",
        "AWS_ACCESS_KEY_ID": "key",
        "AWS_ENDPOINT_URL": "https://s3/",
    }


def test_the_operators_own_cluster_and_key_are_not_mixed_with_the_hosts(host):
    own = {"STELE_CLUSTER": "prod", "AWS_PROFILE": "other"}
    assert environment_after(**own) == own


def test_another_copy_of_the_program_keeps_its_defaults(host):
    paths.PROGRAM_LINK.unlink()
    paths.PROGRAM_LINK.symlink_to("/opt/other/bin/stele")
    assert environment_after() == {}


def test_a_host_without_an_installation_keeps_its_defaults(host):
    paths.DEFAULTS_FILE.unlink()
    assert environment_after() == {}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_root_ignores_variables_that_the_service_has_written(host):
    os.chown(paths.S3_FILE, 12345, 12345)
    assert environment_after() == {"STELE_CLUSTER": "/data"}


@given(st.dictionaries(st.sampled_from(["A", "B_1"]), st.text("a /+=$#'\"\\", max_size=8)))
def test_saved_variables_are_read_back(tmp_path_factory, variables):
    file = tmp_path_factory.getbasetemp() / "variables"
    file.write_text(paths.format_variables(variables))
    assert paths.read_variables(file) == variables


def test_an_error_quotes_no_secret(tmp_path):
    (file := tmp_path / "s3.env").write_text("A=1\nB='hidden\n")
    with pytest.raises(UsageError, match=r"^line 2 of \S+ lacks a closing quote\. Add it\.$"):
        paths.read_variables(file)
