"""Kills nodes while they wrap their key files: after the upgrade, and during rotations."""

import os
import secrets
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from kvnode.config.key_list import NODE_PLACEHOLDER
from kvnode.storage.sealing.node_keys import NOT_WRAPPED, NodeKey, name_of
from kvnode.storage.sealing.page_files import KEY_FILE_NAMES
from kvnode.storage.sealing.pages import PAGE_BYTES, decode_trailer
from scripts.stage.cluster import LocalCluster, wait_until
from scripts.stage.expect import expect
from scripts.stage.mixed import TIMEOUT_S, MixedCluster
from scripts.stage.report import say

_NEW: Final = os.environ
#: A pass over a small database takes a few milliseconds.
_POLL_S: Final = 0.000_2
_NODE_KEY_BYTES: Final = 32
_UNWRAPPED: Final = name_of(NOT_WRAPPED.id)


def start_and_kill(cluster: MixedCluster) -> None:
    """Start the stopped nodes of release 0.5 with this tree, and interrupt each one's wrapping."""
    for node in cluster.nodes:
        expect({*_keys_of_pages(cluster, node)} == {_UNWRAPPED}, f"{node} has wrapped no page yet")
        _kill_in_pass(cluster, node, partial(cluster.spawn, node, _NEW))
    cluster.start_all(_NEW)
    for node in cluster.nodes:
        _wait_until_wrapped(cluster, node)


def rotate_and_kill(cluster: MixedCluster, erase: Callable[[], None]) -> None:
    """Give each node a key of its own, and then replace that key. Both passes are interrupted."""
    (lists := cluster.directory / "lists").mkdir()
    keys = {node: secrets.token_bytes(_NODE_KEY_BYTES) for node in cluster.nodes}
    for node, key in keys.items():
        _write_list(lists / node, key)
    file, table = cluster.var.cluster_file, "\n[storage]\n"
    setting = f'node_keys = "{lists / NODE_PLACEHOLDER}"\n'
    file.write_text(file.read_text("utf-8").replace(table, table + setting), "utf-8")
    for node, key in keys.items():
        newer = secrets.token_bytes(_NODE_KEY_BYTES)
        cluster.stop(node)
        for action in (
            partial(cluster.spawn, node, _NEW),
            partial(_write_list, lists / node, newer, key),
        ):
            _kill_in_pass(cluster, node, action)
            cluster.spawn(node, _NEW)
            cluster.wait_settled(TIMEOUT_S)
            name = _wait_until_wrapped(cluster, node)
        expect(name == NodeKey(newer).name, f"{node} uses its newest key, not {name}")
        _write_list(lists / node, newer)
        erase()


def _write_list(path: Path, *keys: bytes) -> None:
    new = path.with_suffix(".new")
    new.touch(0o600)
    new.write_text("".join(f"{key.hex()}\n" for key in keys), "ascii")
    new.replace(path)


def _kill_in_pass(cluster: MixedCluster, node: str, action: Callable[[], object]) -> None:
    """Start a pass with ``action``, and kill the node as soon as its first page has another key."""
    path = cluster.var.node_directory(node) / KEY_FILE_NAMES[0]
    deadline_s = time.monotonic() + TIMEOUT_S
    with path.open("rb") as file, ThreadPoolExecutor(1) as pool:

        def first_key() -> str | None:
            return _key_of(os.pread(file.fileno(), PAGE_BYTES, 0))

        before, started = _keys_of_pages(cluster, node)[0], pool.submit(action)
        while first_key() in (before, None):
            expect(time.monotonic() < deadline_s, f"{node} starts to wrap its pages")
            time.sleep(_POLL_S)
        cluster.kill(node)
        started.result()
    names = _keys_of_pages(cluster, node)
    say(f"killed {node} with {names.count(before):,} of {len(names):,} pages left to wrap")


def _wait_until_wrapped(cluster: LocalCluster, node: str) -> str:
    """Wait until a node reports that it needs only one key, check that, and return its name."""

    def needs_one_key() -> bool:
        view = cluster.status(node)["node_keys"]
        needed = [key for key in view["keys"] if key["needed"]]
        return bool(view["wrapping"] and view["settled"] and len(needed) == 1)

    wait_until(needs_one_key, TIMEOUT_S)
    name: str = cluster.status(node)["node_keys"]["keys"][0]["name"]
    found = {*_keys_of_pages(cluster, node)}
    expect(found == {name}, f"all pages of {node} have the key {name}, not {found}")
    return name


def _keys_of_pages(cluster: LocalCluster, node: str) -> list[str]:
    """Return the name of the node key of each valid page, in both key files."""
    files = [(cluster.var.node_directory(node) / name).read_bytes() for name in KEY_FILE_NAMES]
    pages = (file[at : at + PAGE_BYTES] for file in files for at in range(0, len(file), PAGE_BYTES))
    return [*filter(None, map(_key_of, pages))]


def _key_of(page: bytes) -> str | None:
    trailer = decode_trailer(page)
    return None if trailer is None else name_of(trailer.key_id)
