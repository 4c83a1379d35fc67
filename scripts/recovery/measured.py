"""One secure node with an access log, its load, and a follower that runs under the probe."""

import asyncio
import os
import shutil
import ssl
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from random import Random
from threading import Event
from typing import Final

import msgspec

from cluster.hosts.files import CA_CERTIFICATE_FILE
from scripts.bench.results import ROOT
from scripts.bench.servers import Servers, endpoints, fill
from scripts.recovery import probe, unthrottled
from scripts.recovery.hosts import ServedHost
from scripts.recovery.probe import Sample
from scripts.stage.cluster import ClusterError, complete_lines, wait_until
from scripts.stage.expect import expect

CONTENT_BYTES: Final = 300
#: The number of creates, and of logins, for each second's one erasure.
RATE: Final = 10
_TIMEOUT_S: Final = 3_600.0


def _content() -> str:
    return os.urandom(CONTENT_BYTES // 2).hex()


class MeasuredHost(ServedHost):
    """The subject of ``scripts.recovery.cost``."""

    def __init__(self, directory: Path) -> None:
        self._access_log = directory.resolve() / "access.log"
        super().__init__(directory, f'[log]\naccess = "{self._access_log}"\n')
        self.backup, self._samples = self.directory / "backup", self.directory / "samples.jsonl"
        self._token, self._random = "", Random(1)
        self._ids: list[str] = []
        self._load: Future[None] | None = None
        #: The number of creates that the load has sent.
        self.load_creates = 0
        self._hook = self.directory / "sitecustomize.py"
        shutil.copy(unthrottled.__file__, self._hook)

    def command(self, *arguments: str, module: str = "cluster") -> list[str]:
        path = f"PYTHONPATH={ROOT}{os.pathsep}{self.directory}"
        return ["env", path, *super().command(*arguments, module=module)]

    def start_with(self, documents: int) -> None:
        self.serve()
        self.stele("backup", "new-key", str(self.var.backup_key_file))
        self._token = self.new_token("shop")
        self.add_documents(documents)

    def add_documents(self, documents: int) -> None:
        tls = ssl.create_default_context(cafile=self.credentials / CA_CERTIFICATE_FILE)
        nodes = [endpoint._replace(tls=tls) for endpoint in endpoints(self)] * 2
        texts = (_content() for _ in range(documents))
        self._ids += asyncio.run(fill(nodes, texts, keyed=False, token=self._token))

    def add_tombstones(self, tombstones: int) -> None:
        self.add_documents(tombstones)
        self._erase([self._ids.pop() for _ in range(tombstones)])

    def erase_documents(self, documents: int) -> None:
        """Erase random documents, which are spread over all files of the backup."""
        self._erase([self._pop_random_id() for _ in range(documents)])

    def _erase(self, ids: list[str]) -> None:
        with self.client(self._token) as client:
            for error in filter(None, client.delete_many(ids, erase=True)):
                raise error

    def _pop_random_id(self) -> str:
        return self._ids.pop(self._random.randrange(len(self._ids)))

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Send the steady load. From now on, the node throttles the follower as usual."""
        self._hook.unlink()
        stopped = Event()
        with ThreadPoolExecutor(1) as thread:
            self._load = thread.submit(self._send_load, stopped)
            try:
                yield
            finally:
                stopped.set()
        self._load.result()

    def _send_load(self, stopped: Event) -> None:
        started_s = time.monotonic()
        with self.client(self._token) as client:
            for number in count():
                if stopped.wait(max(0, started_s + number / RATE - time.monotonic())):
                    return
                self._ids.append(client.create(_content(), subjects=[f"user:{number}"]).id)
                secret = client.secrets.create("user", purpose="login", ttl_seconds=300)
                client.secrets.take(secret.ticket, purpose="login")
                if number % RATE == 0:
                    client.delete(self._pop_random_id(), erase=True)
                self.load_creates += 1

    def follow(self, interval_s: float) -> None:
        """Start the follower, and wait for its first copy."""
        self._samples.touch()
        options = "--follow", f"--interval={interval_s}", "--allow-same-disk"
        arguments = "backup", str(self.backup), *options
        self.launch("follower", self.command(str(self._samples), *arguments, module=probe.__name__))
        self.wait_caught_up()

    def signal_follower(self, number: int) -> None:
        self.processes["follower"].send_signal(number)

    def sample(self) -> Sample:
        """Return the latest sample. Raises an error if anything has stopped or has a problem."""
        self.require_running()
        if self._load and self._load.done():
            self._load.result()
        if complete_lines(self.directory / "follower.err"):
            raise ClusterError(f"the follower has reported a problem\n{self.logs()}")
        lines = complete_lines(self._samples)
        return msgspec.json.decode(lines[-1], type=Sample) if lines else Sample()

    def wait_for(self, condition: Callable[[Sample], bool]) -> Sample:
        wait_until(lambda: condition(self.sample()), _TIMEOUT_S)
        return self.sample()

    def wait_caught_up(self) -> Sample:
        now_s = time.time()
        return self.wait_for(lambda sample: sample.complete_to_s >= now_s)

    def wait_for_updates(self, updates: int) -> Sample:
        wanted = self.sample().updates + updates
        return self.wait_for(lambda sample: sample.updates >= wanted)

    def node_process(self) -> Servers:
        return Servers([self.processes["node"].pid])

    def follower_memory_mb(self, field: str) -> float:
        """Return a field of the follower's /proc/PID/status, such as VmRSS."""
        status = Path(f"/proc/{self.processes['follower'].pid}/status").read_text("utf-8")
        return int(status.partition(f"{field}:")[2].split()[0]) * 1024 / 1e6

    def count_log_lines(self) -> dict[str, int]:
        """Count the lines of each log, except those of the clients' requests."""
        with self._access_log.open("rb") as access_log:
            admin_lines = sum(b'"admin"' in line for line in access_log)
        return {
            "own log": len(complete_lines(self.directory / "follower.out")),
            "node's log": sum(not e["event"].startswith("document.") for e in self.log("a1")),
            "access log": admin_lines,
        }

    def backup_change_times(self) -> dict[Path, int]:
        paths = [*self.backup.rglob("*")]
        expect(paths, f"{self.backup} has files")
        return {path: path.stat().st_ctime_ns for path in (self.backup, *paths)}
