"""Creates a secret over HTTP, and sends the attempts of one repeatable take."""

from scripts.stage.cluster import call

REPEATABLE = {"Request-Nonce": "n" * 16, "Prefer": "repeatable"}
OTHER_CALLER = REPEATABLE | {"Request-Nonce": "o" * 16}


def create_secret(url, subject="ann"):
    """Return the body of the request that takes a new secret."""
    new = {"content": "a code", "purpose": "login", "ttl_seconds": 300, "subjects": [subject]}
    response = call("POST", f"{url}/secrets", new)
    assert response.status == 201, response.body
    return {"ticket": response.json["ticket"], "purpose": "login"}


def take_status(url, body, headers=REPEATABLE):
    response = call("POST", f"{url}/secrets/take", body, headers)
    assert response.status != 200 or response.json["content"] == "a code"
    return response.status


def erase_status(url, subject="ann"):
    return call("POST", f"{url}/subjects/erase", {"subject": subject}).status
