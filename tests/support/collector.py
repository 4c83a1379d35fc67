"""A trace collector that keeps the spans that it receives."""

import asyncio
import gzip
import threading
from importlib.util import find_spec

from aiohttp import web

#: Whether the library is installed with which nodes send traces.
CAN_EXPORT = find_spec("opentelemetry") is not None


class Collector:
    """An OTLP/HTTP endpoint on loopback, in a thread of its own."""

    def __init__(self):
        self._loop = asyncio.new_event_loop()
        #: Decoded requests.
        self.received = []
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._runner, self.url = asyncio.run_coroutine_threadsafe(
            self._serve(), self._loop
        ).result()

    async def _serve(self):
        app = web.Application()
        app.router.add_post("/v1/traces", self._take)
        runner = web.AppRunner(app)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        return runner, f"http://127.0.0.1:{runner.addresses[0][1]}"

    async def _take(self, request):
        from opentelemetry.proto.collector.trace.v1 import trace_service_pb2

        assert request.headers["Content-Type"] == "application/x-protobuf"
        body = await request.read()
        if body.startswith(b"\x1f\x8b"):
            body = gzip.decompress(body)
        decoded = trace_service_pb2.ExportTraceServiceRequest()
        decoded.ParseFromString(body)
        self.received.append(decoded)
        return web.Response(content_type="application/x-protobuf")

    def spans(self, trace_id):
        return [
            (attributes(resource.resource)["service.instance.id"], span)
            for request in list(self.received)
            for resource in request.resource_spans
            for scope in resource.scope_spans
            for span in scope.spans
            if span.trace_id.hex() == trace_id
        ]

    def close(self):
        asyncio.run_coroutine_threadsafe(self._runner.cleanup(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


def attributes(of):
    return {one.key: getattr(one.value, one.value.WhichOneof("value")) for one in of.attributes}
