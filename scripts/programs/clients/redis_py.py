# mypy: ignore-errors
# (It runs in the programs' own virtual environment.)
"""Writes with redis-py while a node is killed, and then checks every acknowledged write."""

import os
import select
import sys
from urllib.parse import urlsplit

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry


def connect(url: str, protocol: int) -> redis.Redis:
    """Connect as docs/redis.md shows. Without ``retry``, this client would repeat commands."""
    address = urlsplit(url)
    return redis.Redis(
        address.hostname, address.port, protocol=protocol, retry=Retry(NoBackoff(), 0)
    )


def expect_lost_reply_to_fail(client: redis.Redis, protocol: int) -> None:
    key = f"lose-reply:py:{protocol}"
    assert client.set(key, "secret")
    try:
        repeated = connect(os.environ["LOSSY_URL"], protocol).getdel(key)
    except redis.ConnectionError:
        assert not client.exists(key)
    else:
        sys.exit(f"GETDEL was repeated after a lost reply, and returned {repeated}")


def main() -> None:
    clients = [connect(sys.argv[1], protocol) for protocol in (2, 3)]
    for protocol, client in enumerate(clients, 2):
        expect_lost_reply_to_fail(client, protocol)
    stored, failures = {}, []

    def write() -> None:
        number = len(stored) + len(failures)
        key, value = f"py:{number}", os.urandom(3000)
        try:
            assert clients[number % 2].set(key, value, ex=600)
        except redis.RedisError as error:
            failures.append(error)
        else:
            stored[key] = value

    for _ in range(20):
        write()
    assert not failures, failures
    print(f"redis-py {redis.__version__}", flush=True)
    while not select.select([sys.stdin], [], [], 0)[0]:
        write()
    for _ in range(50):
        write()
    # Only the commands in flight on the killed node may fail.
    assert len(failures) <= len(clients), failures
    for number, client in enumerate(clients):
        pipeline = client.pipeline(transaction=False)
        for key in stored:
            pipeline.get(key)
        assert pipeline.execute() == list(stored.values())
        key = f"py:once:{number}"
        assert [client.set(key, "v", nx=True) for _ in range(2)] == [True, None]
        assert [client.getdel(key) for _ in range(2)] == [b"v", None]
        try:
            client.pipeline().set("py:transaction", "v").execute()
        except redis.ResponseError as error:
            failure = str(error)
        assert "does not support transactions" in failure
        assert not client.exists("py:transaction")
    print(f"all {len(stored)} acknowledged SETs read back; {len(failures)} failed at the kill")


if __name__ == "__main__":
    main()
