"""One interface to the Python client and the JavaScript client, so that a test runs with both.

Arguments have their Python names. Documents come back as dictionaries, and failures as ``Failure``.
"""

import asyncio
import json
import math
import select
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date, datetime
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import stele

#: The longest wait for what should happen at once. Only a failing test waits this long.
PATIENCE_S = 30.0
_SECRET_CALLS = ("create", "take", "status", "withdraw")
needs_node = pytest.mark.needs("node")


@dataclass
class Failure:
    #: A problem code, "no-response", "untrusted", "not-stele", or "argument" for a caller's bug.
    code: str
    outcome: str | None
    message: str
    #: With the code "deleted", the cause and the time in ISO format.
    ended_by: str | None = None
    ended_at: str | None = None


@dataclass
class TokenFunction:
    """Stands for a function that returns these tokens in turn, and then hangs."""

    tokens: list[str]


class Driver:
    def connect(self, urls, *, deadline_s=PATIENCE_S, try_timeout_s=PATIENCE_S, **options):
        """Replace the client. Returns a ``Failure`` if its arguments are rejected."""
        options |= {"deadline_s": deadline_s, "try_timeout_s": try_timeout_s}
        return self.concurrently(("new", urls, options))[0]

    def connect_in_order(self, *urls, **options):
        """Replace the client by one that prefers each server to the following ones."""
        return self.connect({f"r{number}": [url] for number, url in enumerate(urls)}, **options)

    def create(self, content, **options):
        return self.concurrently(("create", content, options))[0]

    def put(self, content, **options):
        return self.concurrently(("put", content, options))[0]

    def get(self, name, **options):
        return self.concurrently(("get", name, options))[0]

    def head(self, name, **options):
        return self.concurrently(("head", name, options))[0]

    def delete(self, name, **options):
        return self.concurrently(("delete", name, options))[0]

    def take(self, name, **options):
        return self.concurrently(("take", name, options))[0]

    def get_subject_documents(self, subject, **options):
        return self.concurrently(("get_subject_documents", subject, options))[0]

    def erase_subject(self, subject, **options):
        return self.concurrently(("erase_subject", subject, options))[0]

    def get_erasure(self, erasure_id):
        return self.concurrently(("get_erasure", erasure_id, {}))[0]

    def secrets(self, method, argument, **options):
        return self.concurrently((f"secrets.{method}", argument, options))[0]

    def create_many(self, documents):
        return self.concurrently(("create_many", documents, {}))[0]

    def get_many(self, ids, **options):
        return self.concurrently(("get_many", ids, options))[0]

    def delete_many(self, ids, **options):
        return self.concurrently(("delete_many", ids, options))[0]

    def get_keys(self, keys):
        return self.concurrently(("get_keys", list(keys), {}))[0]

    def delete_keys(self, keys):
        return self.concurrently(("delete_keys", list(keys), {}))[0]

    def concurrently(self, *calls):
        """Run calls of the form (method, argument, options), and return their results."""
        raise NotImplementedError

    def together(self, *calls):
        """Like ``concurrently``, but an event loop starts all calls in one iteration."""
        return self.concurrently(*calls)


class PythonDriver(Driver):
    new_client = stele.Client

    def __init__(self):
        self._client = None

    def close(self):
        if self._client is not None:
            self._client.close()

    def concurrently(self, *calls):
        with ThreadPoolExecutor(len(calls)) as threads:
            return list(threads.map(lambda call: self._result(*call), calls))

    def _result(self, method, argument, options):
        try:
            return _plain(self._call(method, argument, dict(options)))
        except (TypeError, ValueError) as error:
            return Failure("argument", None, str(error))
        except stele.SteleError as error:
            return _plain(error)

    def _call(self, method, argument, options):
        if method == "new":
            self.close()
            if isinstance(options.get("token"), TokenFunction):
                options["token"] = _token_function(options["token"].tokens)
            retrying = stele.Retrying(try_timeout_s=options.pop("try_timeout_s"))
            self._client = self.new_client(argument, retrying=retrying, **options)
            return None
        if options.keys() & {"consistency", "sloppy"}:
            options["how"] = stele.How(
                options.pop("consistency", None), options.pop("sloppy", None)
            )
        for time in ("created_at", "expires_at"):
            if str(options.get(time)).endswith("Z"):
                options[time] = datetime.fromisoformat(options[time])
        if method == "create_many":
            return self._client.create_many([stele.NewDocument(**fields) for fields in argument])
        if method in ("get_keys", "delete_keys"):
            return getattr(self._client, method.replace("keys", "many"))(keys=argument)
        if method not in ("get", "head", "delete", "take"):
            return attrgetter(method)(self._client)(argument, **options)
        name = {"document_id" if field == "id" else field: v for field, v in argument.items()}
        return getattr(self._client, method)(**name, **options)


class _AsyncClientInThread:
    """Runs the methods of an AsyncClient on an event loop of its own."""

    def __init__(self, *arguments, **options):
        self._client = stele.AsyncClient(*arguments, **options)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def __getattr__(self, name):
        if name == "secrets":
            calls = {name: getattr(self._client.secrets, name) for name in _SECRET_CALLS}
            return SimpleNamespace(**{name: self._blocking(call) for name, call in calls.items()})
        return self._blocking(getattr(self._client, name))

    def _blocking(self, method):
        return lambda *arguments, **options: self._run(method(*arguments, **options))

    def _run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    async def _shut_down(self):
        await self._client.close()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def close(self):
        if not self._loop.is_closed():
            self._run(self._shut_down())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()


class AsyncPythonDriver(PythonDriver):
    new_client = _AsyncClientInThread

    def together(self, *calls):
        blocking = self._client

        async def result(coroutine):
            try:
                return _plain(await coroutine)
            except stele.SteleError as error:
                return _plain(error)

        async def gather(coroutines):
            return await asyncio.gather(*map(result, coroutines))

        self._client = blocking._client
        try:
            coroutines = [self._call(name, given, dict(options)) for name, given, options in calls]
        finally:
            self._client = blocking
        return blocking._run(gather(coroutines))


def _token_function(tokens):
    remaining = list(tokens)

    async def next_token():
        # Longer than any deadline that a test waits for, but finite, so that the thread ends.
        return remaining.pop(0) if remaining else await asyncio.sleep(2)

    return next_token


def _plain(result):
    if isinstance(result, list):
        return [_plain(item) for item in result]
    if isinstance(result, stele.Document):
        return msgspec.to_builtins(result) | {"data": result.data, "media_type": result.media_type}
    if isinstance(result, stele.TakenSecret):
        return msgspec.to_builtins(result) | {"data": result.data}
    if isinstance(result, stele.DocumentVersion):
        # JavaScript follows the HTTP API, which leaves out generation 0.
        return {field: value for field, value in msgspec.to_builtins(result).items() if value}
    if not isinstance(result, stele.SteleError):
        return msgspec.to_builtins(result)
    codes = {
        stele.NoAnswer: "no-response",
        stele.Untrusted: "untrusted",
        stele.NotStele: "not-stele",
        stele.TakeOutcomeUnknown: "take-outcome-unknown",
    }
    if isinstance(result, stele.Deleted):
        ended_at = result.ended_at and result.ended_at.isoformat()
        return Failure(result.code, result.outcome, str(result), result.cause, ended_at)
    return Failure(codes.get(type(result)) or result.problem.code, result.outcome, str(result))


class JavaScriptDriver(Driver):
    """Talks to one Node process, which serves all tests."""

    def __init__(self):
        self._process = None

    def close(self):
        if self._process is not None:
            self._process.kill()
            self._process.communicate()
            self._process = None

    def connect_in_order(self, *urls, **options):
        return self.connect(list(urls), **options)

    def concurrently(self, *calls):
        return self.run(*(_javascript_call(*call) for call in calls))

    def run(self, *calls):
        """Run calls of the form [method, *arguments], as JavaScript spells them."""
        if self._process is None:
            command = ["node", Path(__file__).with_name("driver.mjs")]
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        line = json.dumps(_encoded(list(calls)))
        self._process.stdin.write(f"{line}\n".encode())
        self._process.stdin.flush()
        if not select.select([self._process.stdout], [], [], 2 * PATIENCE_S)[0]:
            self.close()
            raise TimeoutError("stele.mjs did not return")
        return [_decoded(result) for result in json.loads(self._process.stdout.readline())]


_JAVASCRIPT_NAMES = {
    "ttl_seconds": "ttlSeconds",
    "erase_subject": "eraseSubject",
    "get_erasure": "getErasure",
    "get_subject_documents": "getSubjectDocuments",
    "missing_ok": "missingOk",
    "record_missing": "recordMissing",
    "if_match": "ifMatch",
    "created_at": "createdAt",
    "expires_at": "expiresAt",
    "create_only": "createOnly",
    "reuse_deleted": "reuseDeleted",
    "media_type": "mediaType",
    "deadline_s": "deadlineMs",
    "try_timeout_s": "tryTimeoutMs",
}
#: Swapped, so that each client also gets the other's spelling as an unknown option.
_JAVASCRIPT_NAMES |= {theirs: ours for ours, theirs in _JAVASCRIPT_NAMES.items()}


def _javascript_call(method, argument, options):
    renamed = {}
    for name, value in options.items():
        is_duration = name.endswith("_s") and type(value) in (int, float)
        renamed[_JAVASCRIPT_NAMES.get(name, name)] = 1000 * value if is_duration else value
    if method == "get_many":
        return ["getMany", [{"id": id_} for id_ in argument], renamed]
    if method == "delete_many":
        return ["bulk", [{"op": "delete", "id": id_, **options} for id_ in argument]]
    if method in ("get_keys", "delete_keys"):
        return ["bulk", [{"op": method[:-5], "key": key} for key in argument]]
    if method != "create_many":
        return [_JAVASCRIPT_NAMES.get(method, method), argument, renamed]
    operations = [
        {"op": "create"} | {"idempotency_key" if f == "key" else f: v for f, v in fields.items()}
        for fields in argument
    ]
    return ["bulk", operations]


def _encoded(value):
    match value:
        case float() if not math.isfinite(value):
            return {"$": str(value)}
        case bytes():
            return {"$": "bytes", "value": value.hex()}
        case date():
            return {"$": "date"}
        case TokenFunction():
            return {"$": "tokens", "value": value.tokens}
        case list():
            return [_encoded(item) for item in value]
        case dict():
            return {name: _encoded(item) for name, item in value.items()}
    return value


def _decoded(result):
    if "error" in result:
        return Failure(**result["error"])
    if "each" in result:
        return [_decoded(item) for item in result["each"]]
    if not isinstance(result["value"], list):
        return _with_bytes(result["value"])
    return [_bulk_result(item) for item in result["value"]]


def _bulk_result(item):
    if problem := item.get("problem"):
        ending = problem.get("cause"), problem.get("ended_at")
        return Failure(problem["code"], problem["outcome"], problem["detail"], *ending)
    if item["status"] == 204:
        return None
    return _with_bytes(item["document"]) if "document" in item else {"replayed": False} | item


def _with_bytes(value):
    has_data = isinstance(value, dict) and "data" in value
    return value | {"data": bytes.fromhex(value["data"])} if has_data else value


def failure(result):
    assert isinstance(result, Failure), result
    return result.code, result.outcome
