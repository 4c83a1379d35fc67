"""The tests, examples and recipes of earlier releases pass with today's clients."""

import re
import shutil
import subprocess
import sys

import pytest

from tests.support.project import ROOT
from tests.support.released_tree import released_tree

pytestmark = [pytest.mark.long, pytest.mark.needs("node"), pytest.mark.needs("tsc")]

SUITES = ("tests/clients", "tests/examples", "tests/unit/docservice/client")
#: The released tests that assert what has changed on purpose.
OUTDATED_IN_0_5 = (
    # The package has CommonJS files too.
    "tests/clients/test_npm_package.py::test_package_has_the_version_of_stele_and_only_the_client",
    # Binary content is a subclass of bytes, and this compares the exact type.
    "tests/clients/test_binary.py::test_content_stays_bytes_in_a_document_and_its_copies",
    # These list all results and all methods, and secrets have added to both.
    "tests/clients/test_results.py::test_every_type_of_result_is_covered",
    "tests/clients/test_npm_package.py::test_types_have_exactly_the_names_of_the_code",
    # These expect a retry at the same server after every retryable error, even home-unavailable.
    "tests/clients/test_conformance.py::test_only_retryable_errors_are_retried",
    "tests/clients/test_conformance.py::test_take_request_is_retried_only_if_the_error_says",
    (
        "tests/unit/docservice/client/test_client.py::"
        "test_each_problem_code_maps_to_its_exception_and_retry_policy[home-unavailable]"
    ),
)
OUTDATED_IN_0_6 = (
    # A pasted ticket may end in a line break.
    *(
        "tests/clients/test_secrets.py::"
        rf"test_impossible_ticket_is_rejected_without_a_request[{client}-'a\\n']"
        for client in ("python", "asyncio", "javascript")
    ),
    # These expect that a secret is lost with its response, or if its take arrives twice.
    "tests/clients/test_redaction.py::test_results_errors_and_logs_show_no_ticket_handle",
    "tests/clients/test_secrets.py::test_take_that_a_proxy_has_resent_is_recognised",
    # These expect that a secret's take is not resent, although the secret may be intact.
    "tests/clients/test_secrets.py::test_create_fails_over_after_a_lost_response_but_a_take_does",
    *(
        "tests/clients/test_network_failures.py::"
        f"test_call_fails_over_exactly_if_that_is_safe[{client}-reset after sending]"
        for client in ("python", "asyncio", "javascript")
    ),
)
OUTDATED = {
    "9f7d4212": OUTDATED_IN_0_5,
    "7647c1ab": OUTDATED_IN_0_6,
    "89b40ba6": (),
    "4734d9cc": (),
}
#: The suites compare the clients with these internal modules of the server, which have moved.
MOVED = {
    r"docservice\.http(?=\.routing|\.problems| import bodies)": "docservice.http.wire",
    r"(?<=bodies, )subject_documents\n": "subject_bodies as subject_documents\n",
    r"cluster\.backup(?=\.s3_advice)": "cluster.backup.storage",
}


@pytest.mark.parametrize("release", OUTDATED)
def test_released_suites_pass(tmp_path, release):
    tree = released_tree(release, tmp_path, *SUITES, "docs")
    for path in tree.glob("tests/**/*.py"):
        for old, new in MOVED.items():
            path.write_text(re.sub(old, new, path.read_text()))
    # The helpers that start a server must match today's server.
    left_out = shutil.ignore_patterns("clients", "examples", "unit", "__pycache__")
    shutil.copytree(ROOT / "tests", tree / "tests", ignore=left_out, dirs_exist_ok=True)
    for package in ("tests/unit", "tests/unit/docservice"):
        (tree / package / "__init__.py").touch()
    for name in ("cluster", "deploy", "docservice", "kvnode", "scripts", "pyproject.toml"):
        (tree / name).symlink_to(ROOT / name)
    # Some tests compare the clients with those of a still earlier release.
    history = subprocess.check_output(
        ["git", "rev-parse", "--absolute-git-dir"], cwd=ROOT, text=True
    )
    (tree / ".git").write_text(f"gitdir: {history}")
    skipped = "tests/clients/test_released_programs.py", *OUTDATED[release]
    options = ["-n", "0", "--tb=short", *(f"--deselect={test}" for test in skipped)]
    command = [sys.executable, "-m", "pytest", *options, f"--basetemp={tmp_path / 't'}", *SUITES]
    subprocess.run(command, cwd=tree, timeout=1800, check=True)
