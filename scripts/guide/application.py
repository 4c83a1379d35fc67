"""An application with a few users: ``python application.py STAGE URL...``.

It finds its token and its CA in the working directory, as shop.token and ca.crt. Each stage checks
the people of all earlier ones, logs one in, adds two, and erases one of those. The stage ``load``
instead creates, reads and takes until its input is closed, and counts the calls that fail. An
erasure must become ``backed_up``, except in the stage ``without backup``. The stage ``remember``
stores a document of every kind, and ``recall`` checks those and the last load's in another region.
"""

import json
import select
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from docservice.client import Client, Deleted, NotFound, SteleError, Unauthorized

_LEDGER: Final = Path("ledger.json")
_WRITTEN: Final = Path("written.json")
_REMEMBERED: Final = Path("remembered.json")
_BACKUP_TIMEOUT_S: Final = 120.0
_PAUSE_S: Final = 0.05


def _run_stage(store: Client, stage: str, *, has_backup: bool) -> None:
    ledger = json.loads(_LEDGER.read_text()) if _LEDGER.exists() else {}
    for person in (f"kept in {stage}", f"erased in {stage}"):
        ledger[person] = store.create(f"address of {person}", subjects=[person]).id
    ticket = store.secrets.create(stage, purpose="login", ttl_seconds=600).ticket
    assert store.secrets.take(ticket, purpose="login").content == stage
    erasure = store.erase_subject(f"erased in {stage}", record_missing=True)
    deadline_s = time.monotonic() + _BACKUP_TIMEOUT_S
    while has_backup and not erasure.backed_up:
        assert time.monotonic() < deadline_s, erasure
        time.sleep(1)
        erasure = store.erase_subject(f"erased in {stage}", record_missing=True)
    for person, document_id in ledger.items():
        try:
            content = store.get(document_id).content
        except Deleted, NotFound:
            content = None
        assert content == (f"address of {person}" if "kept" in person else None), person
    _LEDGER.write_text(json.dumps(ledger))
    print(f"{stage}: {len(ledger)} people checked")


def _run_load(store: Client) -> None:
    waiting = [store.secrets.create("link", purpose="login", ttl_seconds=3600) for _ in range(30)]
    print("started", flush=True)
    written: dict[str, str] = {}
    rounds, failures, slowest_s = 0, 0, 0.0
    while not select.select([sys.stdin], [], [], _PAUSE_S)[0]:
        rounds, started_s = rounds + 1, time.monotonic()
        try:
            written[document_id := store.create(str(rounds)).id] = str(rounds)
            assert store.get(document_id).content == str(rounds)
            ticket = store.secrets.create("code", purpose="login", ttl_seconds=600).ticket
            assert store.secrets.take(ticket, purpose="login").content == "code"
        except SteleError as error:
            failures += 1
            print(repr(error))
        slowest_s = max(slowest_s, time.monotonic() - started_s)
    for document_id, content in written.items():
        assert store.get(document_id).content == content
    _WRITTEN.write_text(json.dumps(written))
    for secret in waiting:
        assert store.secrets.take(secret.ticket, purpose="login").content == "link"
    print(
        f"{failures} of {rounds} rounds of four calls failed, the slowest took {slowest_s:.1f} s, "
        f"and all {len(written)} documents and {len(waiting)} waiting secrets are there"
    )
    sys.exit(bool(failures))


def _remember(store: Client) -> None:
    store.put("first", key="name")
    expiring = store.get(store.create("expiring", ttl_seconds=86_400).id)
    store.delete(deleted := store.create("deleted").id)
    ticket = store.secrets.create("link", purpose="login", ttl_seconds=86_400).ticket
    _REMEMBERED.write_text(json.dumps([expiring.id, str(expiring.delete_at), deleted, ticket]))
    print("remember: stored a key, a TTL, a tombstone and a waiting secret")


def _recall(store: Client, revoked: Client) -> None:
    """The region that served ``_remember`` is gone. The operator has raised the size limit."""
    expiring, delete_at, deleted, ticket = json.loads(_REMEMBERED.read_text())
    assert store.get(key="name").content == "first"
    # A put needs a majority in every region that is not gone.
    store.put("x" * 4096, key="large")
    assert str(store.get(expiring).delete_at) == delete_at
    _require_error(Deleted, partial(store.get, deleted))
    _require_error((Deleted, NotFound), partial(store.secrets.take, ticket, purpose="login"))
    _require_error(Unauthorized, partial(revoked.get, expiring))
    written = json.loads(_WRITTEN.read_text())
    assert {name: store.get(name).content for name in written} == written
    print(
        f"recall: the key, the TTL, the tombstone, the setting, the revocation and {len(written)} "
        "documents hold, and the secret is void"
    )


def _require_error(
    kind: type[SteleError] | tuple[type[SteleError], ...], call: Callable[[], object]
) -> None:
    try:
        result = call()
    except kind:
        return
    raise AssertionError(f"expected {kind}, but got {result!r}")


def main(stage: str, *urls: str) -> None:
    is_secure = urls[0].startswith("https")
    access: dict[str, Any] = {"token": Path("shop.token"), "ca": "ca.crt"} if is_secure else {}
    if stage == "load":
        with Client(urls, **access) as store:
            _run_load(store)
    with Client(urls, deadline_s=60, **access) as store:
        if stage == "remember":
            _remember(store)
        elif stage == "recall":
            with Client(urls, token=Path("revoked.token"), ca="ca.crt") as revoked:
                _recall(store, revoked)
        else:
            _run_stage(store, stage, has_backup=is_secure and stage != "without backup")


if __name__ == "__main__":
    main(*sys.argv[1:])
