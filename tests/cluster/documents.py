"""Creates documents in a real cluster, and checks that every node returns them."""

from contextlib import suppress
from urllib.error import URLError

from scripts.stage.cluster import Answer, call, wait_until


def create(cluster, node, count, query=""):
    """Create documents, and return them by id."""
    documents = {}
    for number in range(count):
        content = f"{node} {number} " * 50
        url = f"{cluster.http_url(node)}/documents{query}"
        answer = call("POST", url, {"content": content})
        assert answer.status == 201, answer
        documents[answer.json["id"]] = content
    return documents


def check_readable(cluster, documents):
    """Check that every node returns the right content for each document."""
    for document_id, content in documents.items():
        for node in cluster.nodes:
            url = f"{cluster.http_url(node)}/documents/{document_id}"
            answers: list[Answer] = []
            wait_until(lambda url=url, answers=answers: _answered(url, answers))
            assert answers[0].status == 200, (node, answers)
            assert answers[0].json["content"] == content


def _answered(url, answers):
    # A node whose compaction hits the corruption restarts, and is briefly unreachable.
    with suppress(URLError, ConnectionError):
        answers.append(call("GET", url))
    return bool(answers)
