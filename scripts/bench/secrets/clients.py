"""Closed-loop clients that log in, in the same way for every store.

Rules
-----
1. A login stores a new code, takes the oldest waiting code, and checks its content. So the take
   does not race with the replication of its own code, and a failover has codes to lose.
2. Requests go to the leader, or to a random server if the store has none.
3. Until a server is killed, any error fails the benchmark. After that, a client pauses briefly and
   tries another server. It repeats a take unchanged, and a create with a new code.
4. A code is *lost* if the store has acknowledged it, and then reports that it does not exist.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import count
from random import Random
from typing import Final, NamedTuple

from scripts.bench.load import Endpoint, Link, LoadError, open_link
from scripts.bench.requests import Request

CODE_TTL_S: Final = 300
_RETRY_PAUSE_S: Final = 0.01
_WAITING_CODES: Final = 200
_LOGIN_TIMEOUT_S: Final = 60.0


class CodeRecipe(NamedTuple):
    """How an application keeps login codes in a store."""

    #: One for each server, in the order of their process ids.
    endpoints: Sequence[Endpoint]
    #: Builds the request that stores ``code_of(user)``.
    store: Callable[[str], Request]
    #: Builds the take, from the user and the response to ``store``.
    take: Callable[[str, bytes], Request]
    #: Returns whether the response to a take reports that the code does not exist.
    is_gone: Callable[[bytes], bool]
    #: Returns the index of the server that accepts writes. None if all servers do.
    find_leader: Callable[[], Awaitable[int]] | None = None
    #: Replaces a killed leader, if the store does not do that by itself.
    promote: Callable[[], Awaitable[None]] | None = None
    #: The requests that do the store's deferred work.
    clean_up: Sequence[Request] = ()


class Login(NamedTuple):
    """A login that has delivered its code."""

    ended_s: float
    took_s: float


def code_of(user: str) -> str:
    return f"12345678 {user}"


class Clients:
    """The connections to one store, and the codes that wait in it."""

    def __init__(self, recipe: CodeRecipe, waiting_codes: int = _WAITING_CODES) -> None:
        self._recipe, self._waiting_codes = recipe, waiting_codes
        self._users = map("user-{:09}".format, count())
        self._waiting = deque[tuple[str, Request]]()
        self._links: dict[tuple[int, int], Link] = {}
        self._random = Random(1)
        #: By client, the servers among which it chooses.
        self._choices: list[list[int]] = []
        self._leader: int | None = None
        self.may_fail = False
        self.lost_count = 0
        #: The logins of the current or last run, in the order in which they ended.
        self.logins: list[Login] = []

    async def find_leader(self) -> int | None:
        """Send the next runs to the current leader, and return its index. Raises LoadError."""
        if self._recipe.find_leader:
            self._leader = await self._recipe.find_leader()
        return self._leader

    async def run(self, clients: int, is_done: Callable[[], bool]) -> None:
        """Log in until ``is_done``, and at least once. Raises LoadError."""
        leader = self._leader
        choices = [*range(len(self._recipe.endpoints))] if leader is None else [leader]
        self._choices, self.logins = [choices] * clients, []
        tasks = [asyncio.create_task(self._log_in(client, is_done)) for client in range(clients)]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def take_waiting_codes(self) -> None:
        """Take the codes that a run has left, to find any that are lost. Raises LoadError."""
        while self._waiting:
            await self._take(0, time.monotonic() + _LOGIN_TIMEOUT_S)

    def close(self) -> None:
        while self._links:
            self._links.popitem()[1].close()

    async def _log_in(self, client: int, is_done: Callable[[], bool]) -> None:
        while not ((self.logins or self.lost_count) and is_done()):
            started_s = time.monotonic()
            deadline_s = started_s + _LOGIN_TIMEOUT_S
            await self._store(client, deadline_s)
            if len(self._waiting) > self._waiting_codes and await self._take(client, deadline_s):
                self.logins.append(Login(now_s := time.monotonic(), now_s - started_s))

    async def _store(self, client: int, deadline_s: float) -> None:
        for user in self._users:
            server, succeeded, response = await self._send(client, self._recipe.store(user))
            if succeeded:
                self._waiting.append((user, self._recipe.take(user, response)))
                return
            await self._fail_over(client, server, response, deadline_s)

    async def _take(self, client: int, deadline_s: float) -> bool:
        user, request = self._waiting.popleft()
        while True:
            server, succeeded, response = await self._send(client, request)
            if succeeded and code_of(user).encode() not in response:
                raise LoadError(f"the take of {user}'s code returned {response!r}.")
            if succeeded or (self.may_fail and self._recipe.is_gone(response)):
                self.lost_count += not succeeded
                return succeeded
            await self._fail_over(client, server, response, deadline_s)

    async def _send(self, client: int, request: Request) -> tuple[int, bool, bytes]:
        """Return the chosen server, whether it succeeded, and its response, if there is one."""
        server = self._random.choice(self._choices[client])
        try:
            link = self._links.get((client, server))
            if link is None or link.is_closed:
                link = self._links[client, server] = await open_link(self._recipe.endpoints[server])
            return server, *await link.exchange(request)
        except LoadError:
            if not self.may_fail:
                raise
            return server, False, b""

    async def _fail_over(
        self, client: int, server: int, response: bytes, deadline_s: float
    ) -> None:
        endpoints = self._recipe.endpoints
        if not self.may_fail or time.monotonic() > deadline_s:
            raise LoadError(f"a login failed on port {endpoints[server].port}: {response!r}.")
        if self._leader is not None:
            self._choices[client] = [(server + 1) % len(endpoints)]
        elif not response:
            self._choices[client] = [other for other in range(len(endpoints)) if other != server]
        await asyncio.sleep(_RETRY_PAUSE_S)
