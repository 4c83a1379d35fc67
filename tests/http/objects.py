"""Stores documents with ``PUT``."""

from tests.support.http import request


def put_request(target, content, **headers):
    return request("PUT", target, Content_Length=len(content), **headers) + content


async def put(served, target, content, **headers):
    return await served.ask(put_request(target, content, **headers))
