"""Opens the Redis port of a node or a document service."""

import asyncio
import ssl
from itertools import count

from docservice.redis.connection import Connection
from docservice.redis.dispatch import Dispatcher
from docservice.redis.metrics import RedisMetrics
from docservice.redis.replies import TLS_REQUIRED_REPLY
from docservice.service import Service
from kvnode.capacity.listener import ClientListener
from kvnode.log import Log
from kvnode.topology.settings import ClusterSettings


async def serve_redis(
    service: Service,
    settings: ClusterSettings,
    listener: ClientListener,
    *,
    host: str,
    port: int,
    metrics: RedisMetrics,
    log: Log,
    tls: ssl.SSLContext | None = None,
) -> int:
    """Add a Redis port to a listener, and return the port number.

    Redis connections share the listener's limits, and drain and stop with it. Raises OSError.
    """
    loop, client_ids = asyncio.get_running_loop(), count(1)
    dispatcher = Dispatcher(service, settings, metrics, listener.clock, log)

    def new_connection() -> Connection:
        return Connection(loop, listener, dispatcher, next(client_ids))

    return await listener.listen(new_connection, host, port, tls, TLS_REQUIRED_REPLY)
