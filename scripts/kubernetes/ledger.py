"""Writes documents, or verifies them later, possibly in another cluster. It runs in a pod.

``write URL`` prints the ledger: each document's content by id, or null if it was deleted.
``verify URL`` reads a ledger from standard input, and prints how many documents differ from it.
"""

import json
import sys
from pathlib import Path
from typing import Final

from docservice.client import Client, Deleted, Document, SteleError

_DOCUMENTS: Final = 1000
_DELETED: Final = 200


def write(client: Client) -> dict[str, str | None]:
    contents = [f"ledger {number}" for number in range(_DOCUMENTS)]
    ledger: dict[str, str | None] = {}
    for content, created in zip(contents, client.create_many(contents), strict=True):
        if isinstance(created, SteleError):
            raise created
        ledger[created.id] = content
    doomed = list(ledger)[:_DELETED]
    for error in client.delete_many(doomed):
        if error is not None:
            raise error
    return ledger | dict.fromkeys(doomed)


def count_wrong(client: Client, ledger: dict[str, str | None]) -> int:
    return sum(
        not isinstance(found, Deleted)
        if content is None
        else not (isinstance(found, Document) and found.content == content)
        for found, content in zip(client.get_many(ledger), ledger.values(), strict=True)
    )


def main() -> None:
    mode, url = sys.argv[1:]
    with Client(url, token=Path("/stele/token"), ca="/stele/ca.crt") as client:
        result = write(client) if mode == "write" else count_wrong(client, json.load(sys.stdin))
    print(json.dumps(result))


if __name__ == "__main__":
    main()
