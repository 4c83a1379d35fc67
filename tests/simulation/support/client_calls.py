"""Calls of the Python client, singly and in bulk, that scenarios take as parameters."""

from docservice.client import SteleError


async def _alone(calls):
    """The only result of a bulk call, or its error."""
    (result,) = await calls
    if isinstance(result, SteleError):
        raise result
    return result


#: Each operation, alone and in bulk.
CREATES = {
    "create": lambda client, content: client.create(content),
    "create_many": lambda client, content: _alone(client.create_many([content])),
}
CALLS = {
    **CREATES,
    "get": lambda client, known: client.get(known),
    "get_many": lambda client, known: _alone(client.get_many([known])),
    "delete": lambda client, known: client.delete(known),
    "delete_many": lambda client, known: _alone(client.delete_many([known])),
}


async def create_one(client, content, key):
    try:
        return await client.create(content, key=key)
    except SteleError as error:
        return error
