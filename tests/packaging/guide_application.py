"""The application of ``test_guide.py``: ``guide_application.py STAGE URL...``.

Each stage checks the people of all earlier ones, logs one in, adds two, and erases one of those.
"""

import json
import sys
import time
from pathlib import Path

import stele

_LEDGER = Path("ledger.json")


def main(stage, *urls):
    is_secure = urls[0].startswith("https")
    access = {"token": Path("etc/shop/token"), "ca": "shop-ca.crt"} if is_secure else {}
    ledger = json.loads(_LEDGER.read_text()) if _LEDGER.exists() else {}
    with stele.Client(urls, how=stele.How("quorum"), deadline_s=60, **access) as store:
        for person in (f"kept in {stage}", f"erased in {stage}"):
            ledger[person] = store.create(f"address of {person}", subjects=[person]).id
        ticket = store.secrets.create(stage, purpose="login", ttl_seconds=600).ticket
        assert store.secrets.take(ticket, purpose="login").content == stage
        erasure = store.erase_subject(f"erased in {stage}", record_missing=True)
        deadline_s = time.monotonic() + 120
        while is_secure and not erasure.backed_up:
            assert time.monotonic() < deadline_s, erasure
            time.sleep(1)
            erasure = store.erase_subject(f"erased in {stage}", record_missing=True)
        for person, document_id in ledger.items():
            try:
                content = store.get(document_id).content
            except (stele.Deleted, stele.NotFound):
                content = None
            assert content == (f"address of {person}" if "kept" in person else None), person
    _LEDGER.write_text(json.dumps(ledger))
    print(f"{stage}: {len(ledger)} people checked")


if __name__ == "__main__":
    main(*sys.argv[1:])
