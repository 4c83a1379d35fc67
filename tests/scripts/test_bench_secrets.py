"""The benchmark of logins counts lost codes, and reports where Stele is behind."""

import asyncio
from contextlib import asynccontextmanager, closing
from math import inf

import pytest

from scripts.bench.ageing.logins import PARTITIONS, bucket_note
from scripts.bench.load import Endpoint, LoadError
from scripts.bench.requests import Request
from scripts.bench.secrets.clients import Clients, CodeRecipe, Login, code_of
from scripts.bench.secrets.table import (
    Burst,
    Failover,
    Figures,
    failover_of,
    ratios_table,
    stores_table,
)


def line(text):
    return Request(f"{text}\n".encode(), lambda received: received != b"gone")


@asynccontextmanager
async def clients_of_a_store(*, is_repeatable=False, content_of=code_of):
    """The store closes the connection in place of its response to the third take."""
    taken = set()

    async def serve(reader, writer):
        with closing(writer):
            async for request in reader:
                verb, user = request.decode().split()
                is_gone = user in taken and not is_repeatable
                if verb == "take" and user not in taken:
                    taken.add(user)
                    if len(taken) == 3:
                        return
                writer.write(b"gone" if is_gone else content_of(user).encode())

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        recipe = CodeRecipe(
            [Endpoint(*server.sockets[0].getsockname())] * 3,
            store=lambda user: line(f"store {user}"),
            take=lambda user, _: line(f"take {user}"),
            is_gone=b"gone".__eq__,
        )
        with closing(Clients(recipe, waiting_codes=4)) as clients:
            yield clients


@pytest.mark.parametrize("logins", [1, 5])
@pytest.mark.parametrize(("is_repeatable", "lost"), [(False, 1), (True, 0)])
async def test_lost_response_loses_a_code_unless_the_take_repeats(logins, is_repeatable, lost):
    async with clients_of_a_store(is_repeatable=is_repeatable) as clients:
        clients.may_fail = True
        await clients.run(1, lambda: len(clients.logins) == logins)
        await clients.take_waiting_codes()
        assert clients.lost_count == lost


@pytest.mark.parametrize(("content_of", "message"), [(code_of, "broke"), (str.upper, "returned")])
async def test_error_or_wrong_code_fails_a_round(content_of, message):
    async with clients_of_a_store(content_of=content_of) as clients:
        with pytest.raises(LoadError, match=message):
            await clients.run(1, lambda: len(clients.logins) == 5)


@pytest.mark.parametrize(
    ("ends_s", "pause_s"),
    [([1, 12, 13, 14], 2), ([10.5, 18], 7.5), ([11, 12, 13, 14, 30], 1), ([1, 11], inf)],
)
def test_pause_is_the_longest_gap_after_the_kill_while_all_clients_run(ends_s, pause_s):
    assert failover_of([Login(end, 1) for end in ends_s], 10, 13, 0).pause_ms == 1000 * pause_s


def figures(name, cpu_ms, took_ms, **more):
    return Figures(name, bursts={12: [Burst(cpu_ms, 1.0, took_ms)] * 2}, **more)


def test_table_names_the_stores_that_are_ahead_in_each_row():
    own = figures("Stele", 3, [5, 5], deferred_ms=1, failover=Failover(10, 90, 0))
    slow = figures("Slow 1", 8, [9], deferred_ms=2, failover=Failover(50, 60, 1))
    fast = figures("Fast 2", 3.5, [1, 1, 7], failover=Failover(99, 99, 0), is_promoted=True)
    rows = {row[""]: row for row in stores_table(own, [], [slow, fast], []).rows}
    assert {name: row["Stele is behind"] for name, row in rows.items()} == {
        "CPU ms, 12 clients": "Fast",
        "of that, deferred work": "",
        "logins a second, 12 clients": "Fast",
        "p99 ms, 12 clients": "",
        "killed server: pause, ms": "",
        "killed server: slowest login, ms": "Slow",
        "killed server: lost codes": "",
    }
    assert rows["killed server: pause, ms"]["Fast 2"] == "99 + detection"


def test_deferred_work_counts_against_other_stores_but_not_against_other_versions():
    own, other = figures("Stele", 3, [1], deferred_ms=1), figures("other", 4, [1])
    ratios = [row["12 clients"] for row in ratios_table(own, [other], [other]).rows]
    assert ratios == ["0.750 ± 0.000", "1.000 ± 0.000"]


def test_cpu_time_is_never_shown_as_negative():
    table = stores_table(Figures("Stele", deferred_ms=-0.004), [], [], [])
    assert table.rows[0]["Stele"] == "below noise"


def test_stated_rate_fills_a_default_bucket_as_the_run_filled_its_own():
    assert "at 1.00 logins a second" in bucket_note(2 * 3600 * PARTITIONS // 256, 10)
