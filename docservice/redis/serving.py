"""Opens, moves and closes the Redis port of a node or a document service."""

import asyncio
import ssl
from itertools import count
from typing import Final

from docservice.redis.connection import Connection
from docservice.redis.dispatch import Dispatcher
from docservice.redis.metrics import RedisMetrics
from docservice.redis.replies import TLS_REQUIRED_REPLY
from docservice.service import Service
from kvnode.capacity.listener import ClientListener
from kvnode.config.ports import PORT_MAX
from kvnode.config.running import RunningSettings
from kvnode.errors import CannotStart
from kvnode.runtime.log import Log
from kvnode.topology.settings import ClusterSettings

#: The settings that determine the port.
_PORT_KEYS: Final = ("redis.enabled", "redis.port_offset")
#: How often a port that could not be opened is tried again.
_RETRY_INTERVAL_S: Final = 1.0


class RedisPort:
    """Adds a Redis port to a listener.

    Redis connections share the listener's limits, and drain and stop with it.
    """

    def __init__(
        self,
        service: Service,
        settings: ClusterSettings,
        listener: ClientListener,
        *,
        host: str,
        metrics: RedisMetrics,
        log: Log,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._listener, self._host, self._tls, self._metrics = listener, host, tls, metrics
        self._dispatcher = Dispatcher(service, settings, metrics, listener.clock, log)
        self._client_ids = count(1)
        self._port: int | None = None
        self._move_task: asyncio.Task[None] | None = None

    async def open(self, port: int) -> int:
        """Listen on a port, and return it. Port 0 picks a free one. Raises OSError."""
        loop, listener = asyncio.get_running_loop(), self._listener

        def new_connection() -> Connection:
            return Connection(loop, listener, self._dispatcher, next(self._client_ids))

        port = await listener.listen(
            new_connection, self._host, port, self._tls, TLS_REQUIRED_REPLY
        )
        self._metrics.is_exported = True
        return port

    async def follow(self, config: RunningSettings) -> None:
        """Keep the port as the settings specify, until ``stop_following`` is called.

        Raises CannotStart or OSError if only the file asks for a port, and that cannot be opened.
        An override must not stop a process, because only running nodes can unset it.
        """
        try:
            await self._move(config.settings)
        except CannotStart, OSError:
            if not any(map(config.is_overridden, _PORT_KEYS)):
                raise
        self._apply_settings(config)
        config.watch(lambda _: self._apply_settings(config))

    def stop_following(self) -> None:
        if self._move_task is not None:
            self._move_task.cancel()

    def _apply_settings(self, config: RunningSettings) -> None:
        self._dispatcher.apply_settings(config.settings)
        for connection in self._connections():
            connection.apply_size_limit()
        if self._move_task is None and self._must_move(config.settings):
            config.failures |= dict.fromkeys(_PORT_KEYS, "the Redis port is still being changed")
            self._move_task = asyncio.create_task(self._move_with_retries(config), name="redis")

    def _must_move(self, settings: ClusterSettings) -> bool:
        listener = self._listener
        return not listener.draining and settings.redis.port(listener.port) != self._port

    async def _move_with_retries(self, config: RunningSettings) -> None:
        while self._must_move(config.settings):
            try:
                await self._move(config.settings)
            except (CannotStart, OSError) as error:
                config.failures |= dict.fromkeys(_PORT_KEYS, f"cannot open the Redis port: {error}")
                await asyncio.sleep(_RETRY_INTERVAL_S)
        for key in _PORT_KEYS:
            del config.failures[key]
        self._move_task = None

    async def _move(self, settings: ClusterSettings) -> None:
        """Open the configured port, and only then close the previous one."""
        redis, http_port = settings.redis, self._listener.port
        port = redis.port(http_port)
        if port is not None:
            if not 1 <= port <= PORT_MAX:
                raise CannotStart(
                    f"the Redis port would be {port}, but it must be from 1 to {PORT_MAX}; change "
                    f"the HTTP port ({http_port}) or redis.port_offset ({redis.port_offset})"
                )
            await self.open(port)
        if self._port is not None:
            self._listener.close_port(self._port)
        self._port = port
        if port is None:
            for connection in self._connections():
                connection.drain()

    def _connections(self) -> list[Connection]:
        return [client for client in self._listener.connections if isinstance(client, Connection)]
