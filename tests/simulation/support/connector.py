"""Connects a session of aiohttp to the simulated network."""

import aiohttp


class Connector(aiohttp.BaseConnector):
    """Opens connections to machines of the simulated network, by their names."""

    async def _create_connection(
        self,
        req,
        traces,
        timeout,  # noqa: ASYNC109 (aiohttp's)
    ):
        host, port = req.url.host, req.url.port
        try:
            _, protocol = await self._loop.create_connection(self._factory, host, port)
        except OSError as error:
            raise aiohttp.ClientConnectorError(req.connection_key, error) from error
        return protocol
