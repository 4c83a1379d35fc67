"""``stele secret`` on a secure node."""

import json
import os
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.clusters import QUICK, Cluster

pytestmark = pytest.mark.cluster

LOGIN = ("--purpose", "login")


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("secrets"), nodes=1, config=QUICK)
    try:
        cluster.stele("up", "--secure", *cluster.up_options)
        yield cluster
    finally:
        cluster.close()


def create(cluster, *options, content=b"hunter2"):
    words = "secret", "create", *LOGIN, "--ttl", "600", "-o", "json", *options
    return json.loads(cluster.stele(*words, content=content).stdout)


def run(cluster, verb, text, *options, exit_code=0):
    """Pass a ticket or a handle on standard input, and check that no output repeats it."""
    words = "secret", verb, *options
    done = cluster.stele(*words, content=f"{text}\n".encode(), exit_code=exit_code)
    assert "stele_" not in done.stdout + done.stderr
    return done.stdout if exit_code == 0 else " ".join((done.stdout + done.stderr).split())


def test_ticket_opens_its_secret_once_and_only_with_its_purpose_and_tenant(secure):
    shop = "--tenant", "shop"
    done = secure.stele("secret", "create", "é hunter2", *LOGIN, "--ttl", "600", *shop)
    [ticket], handle = done.stdout.split(), done.stderr.split()[-1]
    assert ticket not in done.stderr
    for wrong in LOGIN, ("--purpose", "share", *shop):
        assert "for this tenant and this purpose" in run(
            secure, "take", ticket, *wrong, exit_code=1
        )
    assert run(secure, "status", ticket, *LOGIN, *shop) == "waiting\n"
    assert secure.stele("secret", "take", ticket, *LOGIN, *shop).stdout == "é hunter2"
    plain = create(secure)["ticket"]
    assert run(secure, "take", plain, *LOGIN, "--no-repeat") == "hunter2"
    assert "a take erased it" in run(secure, "take", ticket, *LOGIN, *shop, exit_code=1)
    assert run(secure, "status", handle, *shop) == "taken\n"
    assert "somebody has read it" in run(secure, "withdraw", handle, *shop, exit_code=1)


def test_withdrawal_can_be_repeated_and_voids_the_ticket(secure):
    made = create(secure)
    for has_won in True, False:
        result = json.loads(run(secure, "withdraw", made["handle"], "-o", "json"))
        assert result == {"withdrawn": has_won, "status": "withdrawn"}
    assert "withdrawn" in run(secure, "take", made["ticket"], *LOGIN, exit_code=1)


def test_expiry_time_and_subject_are_used(secure):
    expiry = (datetime.now(UTC) + timedelta(minutes=5)).strftime("%Y-%m-%dT%H:%M")
    made = create(secure, "--expires-at", expiry, "--subject", "ann")
    status = json.loads(run(secure, "status", made["handle"], "-o", "json"))
    assert (status["status"], status["expires_at"]) == ("waiting", f"{expiry}:00.000Z")
    secure.stele("erase", "--subject", "ann")
    assert run(secure, "status", made["handle"]) == "withdrawn\n"


def test_bytes_are_unchanged_and_a_closed_pipe_takes_nothing(secure):
    content = b"\xff\0\r\n"
    ticket = create(secure, content=content)["ticket"]
    command = [sys.executable, "-m", "cluster", "secret", "take", *LOGIN, "--var", secure.var.root]
    reader, writer = os.pipe()
    os.close(reader)
    options = {"input": ticket.encode(), "stderr": subprocess.PIPE, "timeout": 120}
    failed = subprocess.run(command, stdout=writer, check=False, **options)
    os.close(writer)
    assert (failed.returncode, b"the secret was not taken" in failed.stderr) == (1, True)
    assert subprocess.run(command, stdout=subprocess.PIPE, check=True, **options).stdout == content


@pytest.mark.parametrize(
    ("words", "text", "advice"),
    [
        ("create --purpose p", "text", "Add --ttl"),
        ("create --purpose p --ttl 60", " ", "Pass --empty"),
        ("create --purpose= --ttl 60", "text", "1 to 128"),
        ("create --purpose p --ttl 0", "text", "must be from 1"),
        ("create --purpose p --ttl 9999999", "text", "let it expire sooner"),
        ("create --purpose p --expires-at soon", "text", "is not a time"),
        ("create --purpose p --ttl 60", "a" * 3000, "content_bytes_max"),
        ("create --purpose p --ttl 60", "a" * 1_000_000, "no cluster accepts"),
        ("take --purpose p", "", "the ticket is missing"),
        ("status", "stele_t_abc", "Add --purpose"),
    ],
    ids=lambda value: value[:40],
)
def test_invalid_input_is_a_usage_error(secure, words, text, advice):
    verb, *options = words.split()
    assert advice in run(secure, verb, text, *options, exit_code=2)
