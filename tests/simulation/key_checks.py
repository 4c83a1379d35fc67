"""Checks of node keys. They read a disk's bytes, and trust no state of its node.

Rules
-----
I93  A node does not start if a page has only keys that it lacks. It then changes no file.
I94  A key that a node reports as unused is in no copy of any page, synced or not, and no database
     that is set aside needs it.
I95  Once a database seals its rows, no commit writes content unsealed.
I96  Wrapping does not start before the disk has the format that allows it, and is never undone.
I97  Without faults, the first key of a node's list soon wraps every page, and no other is needed.
"""

from contextlib import contextmanager

from kvnode.errors import DatabaseCorrupt, NodeKeyMissing
from kvnode.storage.identity import decode_identity
from kvnode.storage.keys import IDENTITY_KEY
from kvnode.storage.sealing.node_keys import NOT_WRAPPED, name_of
from kvnode.storage.sealing.pages import KEYS_PER_PAGE, PAGE_BYTES, decode_trailer
from kvnode.storage.sealing.values import (
    KEY_BYTES,
    SEALED_PREFIXES,
    has_content,
    is_sealed,
    reference_to,
    slot_of,
)
from kvnode.topology.formats import WRAPPING_FORMAT


def stored_format(disk):
    return decode_identity(disk.values[IDENTITY_KEY]).format_version


def keys_by_page(files):
    """Return for each page the ids of the node keys that its valid copies name."""
    return [
        {
            trailer.key_id
            for file in files
            if (trailer := decode_trailer(file[at : at + PAGE_BYTES]))
        }
        for at in range(0, max(map(len, files)), PAGE_BYTES)
    ]


def keys_in(files):
    return set().union(*keys_by_page(files))


def _all_versions(disk):
    """Return both key files as a process reads them, and as a power cut may leave them."""
    files = [*disk.key_files.image()]
    for file in disk.key_files.copies:
        if file.unsynced:
            synced = bytearray(file.content)
            for at, page in file.unsynced.items():
                synced[at : at + PAGE_BYTES] = page
            files.append(bytes(synced))
    return files


@contextmanager
def checking_start(disk, node_keys):
    """Check what happens while an engine opens a disk (I93)."""
    present = {NOT_WRAPPED.id, *(key.id for key in node_keys.all)}
    pages = keys_by_page(disk.key_files.image())
    if all(named <= present for named in pages):
        try:
            yield
        except NodeKeyMissing as error:
            raise AssertionError(f"I93: {disk.name} has all its keys, but {error}") from error
        return
    before = disk.all_bytes()
    lacking = [number for number, named in enumerate(pages) if named and not named & present]
    try:
        yield
    except NodeKeyMissing:
        assert disk.all_bytes() == before, f"I93: {disk.name} lacks a key, and changes its files"
        raise
    except DatabaseCorrupt:
        assert not lacking, f"I93: {disk.name} lacks a key, and reports corruption"
        raise
    what = "starts, with its database or with an empty one"
    assert not lacking, f"I93: {disk.name} lacks a key for its page {lacking[0]}, and {what}"


def unused_keys(machine):
    """Return the keys that a running node reports as unused, after checking the report (I94)."""
    if machine.node is None or not machine.process.running:
        return []
    view, disk = machine.node.background.wrapping.status(), machine.disk
    names = {key.name for key in view.keys if not key.is_needed}
    unused = [key for key in machine.engine.node_keys.all if key.name in names]
    files = _all_versions(disk)
    places = {"a page": keys_in(files)}
    places["a database that is set aside"] = set().union(*map(keys_in, disk.set_aside_key_files()))
    for key in unused:
        for place, named in places.items():
            assert key.id not in named, (
                f"I94: {disk.name} reports {key} as unused, but {place} has it"
            )
    return unused


def check_opens_nothing(disk, key):
    """Check that a key which is about to be destroyed opens no row, even in a torn page (I94)."""
    files = _all_versions(disk)
    for row in disk.sealed:
        if reference := disk.key_of(row):
            number, index = divmod(slot := slot_of(reference), KEYS_PER_PAGE)
            at = number * PAGE_BYTES + index * KEY_BYTES
            opened = [reference_to(slot, key.unwrap(file[at : at + KEY_BYTES])) for file in files]
            assert reference not in opened, f"I94: the unused key {key} opens a row of {disk.name}"


def check_commit(disk, changes, stored):
    """Check the batch of an engine before it is applied (I95)."""
    if stored is None:
        return
    for key, value in changes.items():
        if value and key[0] in SEALED_PREFIXES and not is_sealed(key, stored[key]):
            assert not has_content(key, value), f"I95: {disk.name} writes the row {key!r} unsealed"


def check_page(disk, number, page):
    """Check a page before it is written (I96)."""
    key_id, at = decode_trailer(page).key_id, number * PAGE_BYTES
    if key_id == NOT_WRAPPED.id:
        old = keys_in([bytes(file.content[at : at + PAGE_BYTES]) for file in disk.key_files.copies])
        assert not old or NOT_WRAPPED.id in old, f"I96: {disk.name} unwraps its page {number}"
    elif stored_format(disk) < WRAPPING_FORMAT:
        # The tables may have been rolled back.
        was_wrapped = keys_in(disk.key_files.image()) - {NOT_WRAPPED.id}
        assert was_wrapped, f"I96: {disk.name} wraps a page in format {stored_format(disk)}"


def unfinished_wrapping(machine):
    """List what a running node has yet to do about its node keys (I97)."""
    disk, own = machine.disk, machine.own_keys
    if stored_format(disk) < WRAPPING_FORMAT:
        return []
    first = own[0] if own else machine.engine.node_keys.derived
    others = keys_in(disk.key_files.image()) - {first.id}
    found = [f"I97: {machine.name} has pages with the key {name_of(other)}" for other in others]
    view = machine.serving.background.wrapping.status()
    needed = [key.name for key in view.keys if key.is_needed]
    if not (view.is_settled and (needed == [first.name] or disk.set_aside_key_files())):
        found.append(f"I97: {machine.name} reports {view}")
    return found
