"""Faults of the key files: corrupt and lost pages, old and missing files, and a full disk.

Rules
-----
1. The caller makes sure that the previous loss has healed (``strikes``).
2. A row whose key is destroyed counts as corrupt. As with a corrupt record, it must be at rest, and
   another disk must have its document. The keys of all other rows are spared. So are the unused
   keys of a running node, since it would seal writes with them that may have no other copy.
3. A disk counts as wiped only if its node puts the database aside, which it may do only after
   files were rolled back or removed. A node that keeps its database must have every key.
4. A fault in one copy needs an intact other copy, and excuses nothing.
"""

import asyncio
from functools import partial

from kvnode.replica.hints import decode_hint
from kvnode.replica.outbox import ENTRY_ROW
from kvnode.replica.quarantine import decode_quarantine_row
from kvnode.storage import keys
from kvnode.storage.sealing.pages import KEYS_PER_PAGE, PAGE_BYTES
from kvnode.storage.sealing.values import KEY_BYTES, slot_of
from tests.simulation.atlas import readable
from tests.simulation.checker.checks import Violation
from tests.simulation.clients import PATIENCE_S, TIMEOUT_S

#: The name under which ``SimCluster.met`` counts the databases that rule 3 lets nodes set aside.
PUT_ASIDE = "database set aside for its key files"
KINDS = (
    "page in one copy",
    "page in one copy, stopped",
    *["page in both copies", "page in both copies, stopped"] * 2,
    "one file missing",
    "one file rolled back",
    "both files missing",
    "both files rolled back",
    "tables rolled back",
    "full",
    "full, stopped",
)
COUNTED_KEY_FAULTS = (
    *dict.fromkeys(f"key files: {kind.partition(', ')[0]}" for kind in KINDS),
    *(f"key of a row {prefix} lost" for prefix in "rhtT"),
    PUT_ASIDE,
)
_SETTLED_S = TIMEOUT_S + PATIENCE_S
_CRASHES_WHILE_FULL = 2
_FULL_S = (1.0, 4.0)
#: How long a node runs between the copy of its disk and the rollback.
_COPY_AGE_S = (0.05, 0.5, 2.5)


class KeyFaults:
    """Draws and injects the faults, from a random stream of its own."""

    def __init__(self, cluster, plan):
        self._cluster, self._line = cluster, plan.line("y")
        self._chance = cluster.loop.stream("key faults")
        self._draws = cluster.loop.stream("kinds of key faults")

    def draw(self):
        """Yield the node and the kind of each of the next few faults that the plan admits."""
        for _ in range(self._draws.choice([1, 1, 2, 3])):
            name, kind = self._draws.choice(list(self._cluster.nodes)), self._draws.choice(KINDS)
            if self._line.admits(f"keys of {name}: {kind}", self._cluster.loop.time()):
                yield name, kind

    async def strike(self, name, kind):
        cluster, machine = self._cluster, self._cluster.nodes[name]
        what, _, is_stopped = kind.partition(", ")
        old = None
        if "rolled back" in what:
            old = machine.disk.image()
            await asyncio.sleep(self._chance.choice(_COPY_AGE_S))
        is_stopped = is_stopped or not (what == "full" or what.startswith("page"))
        if is_stopped:
            await self._take_down(machine, is_settled="one" not in what and what != "full")
        cluster.note(f"the key files of {name} are struck: {kind}")
        cluster.met[f"key files: {what}"] += 1
        self._inject(machine, what, old)
        machine.disk.key_files_changed()
        machine.disk.has_old_key_files |= old is not None
        if is_stopped:
            self._bring_up(machine)
        # Each crash leaves the spare keys behind, until no slot is free.
        for _ in range(_CRASHES_WHILE_FULL * (kind == "full, stopped")):
            await asyncio.sleep(0.1)
            await self._take_down(machine, is_settled=False)
            self._bring_up(machine)
        if what == "full":
            await asyncio.sleep(self._chance.uniform(*_FULL_S))
            machine.disk.key_files.is_full = machine.space.is_low_on_space = False
            cluster.note(f"the disk of {name} has room")

    def _bring_up(self, machine):
        del self._cluster.in_repair[machine.name]
        self._cluster.note(f"{machine.name} starts")
        machine.start()

    async def _take_down(self, machine, *, is_settled):
        self._cluster.in_repair[machine.name] = None
        if not machine.process.dead:
            self._cluster.kill(machine.name)
        machine.disk.stop_key_file_work(self._chance)
        await asyncio.sleep(_SETTLED_S if is_settled else 0.01)

    def _inject(self, machine, what, old):
        disk, files = machine.disk, machine.disk.key_files
        now, copy = files.image(), self._chance.randrange(2)
        # Without an intact other copy, this would be a fault of both.
        is_safe = now[0] == now[1] and not any(file.unsynced for file in files.copies)
        match what:
            case "full":
                files.is_full = machine.space.is_low_on_space = True
            case "page in one copy" if is_safe and now[0]:
                at = self._chance.randrange(len(now[0]) // PAGE_BYTES) * PAGE_BYTES
                files.copies[copy].content[at : at + PAGE_BYTES] = self._spoil(now[0], at)
            case "page in both copies" if is_safe and now[0]:
                self._break_page(machine, self._chance.randrange(len(now[0]) // PAGE_BYTES))
            case "one file missing" | "one file rolled back" if is_safe:
                files.copies[copy].content = bytearray(old.key_files[copy] if old else b"")
            case "both files missing" | "both files rolled back":
                files.restore(old.key_files if old else (b"", b""))
                machine.on_next_start = partial(self._check_start, machine)
            case "tables rolled back":
                old.key_files = now
                self._cluster.replace_disk(disk.name, old)
                machine.on_next_start = partial(self._check_start, machine, is_forgotten=True)

    def _check_start(self, machine, is_put_aside, *, is_forgotten=False):
        """Apply rule 3."""
        cluster, name = self._cluster, machine.name
        if is_put_aside:
            cluster.met[PUT_ASIDE] += 1
            if is_forgotten:
                # The loss of what the old tables have is no new loss.
                machine.disk.forget_rows()
            cluster.watch.forget(name, machine.empty)
        elif lost := machine.disk.rows_without_key():
            what = f"{name} starts with files that do not match, and has no key for {lost[0]!r}"
            cluster.watch.violations.append(Violation("I49", what))

    def _spoil(self, content, at):
        """Return a page with a flipped bit, a destroyed sector, or nothing left."""
        page, chance = bytearray(content[at : at + PAGE_BYTES]), self._chance
        size = chance.choice([1, 512, PAGE_BYTES, PAGE_BYTES])
        start = chance.randrange(0, PAGE_BYTES, size)
        if size == 1:
            page[start] ^= 1
        else:
            page[start : start + size] = chance.choice([bytes(size), chance.randbytes(size)])
        return page

    def _break_page(self, machine, number):
        """Spoil a page in both copies, as far as rule 2 allows."""
        disk, at = machine.disk, number * PAGE_BYTES
        content = disk.key_files.image()[0]
        before, page = content[at : at + PAGE_BYTES], self._spoil(content, at)
        row_by_slot = {slot_of(key): row for row in disk.sealed if (key := disk.key_of(row))}
        lost, is_all_lost = [], True
        for index in range(KEYS_PER_PAGE):
            place = slice(index * KEY_BYTES, (index + 1) * KEY_BYTES)
            row = row_by_slot.get(number * KEYS_PER_PAGE + index)
            if page[place] == before[place]:
                continue
            if self._may_lose(machine, row) if row else machine.process.dead:
                lost += [row] * bool(row)
            else:
                page[place], is_all_lost = before[place], False
        # Files without any trace of their database are as good as missing, which is another fault.
        if not (is_all_lost and disk.damaged_key_pages | {number} < {*range(_pages(content))}):
            page[KEYS_PER_PAGE * KEY_BYTES : -1] = before[KEYS_PER_PAGE * KEY_BYTES : -1]
            page[-1] = before[-1] ^ 1
        for file in disk.key_files.copies:
            file.content[at : at + PAGE_BYTES] = page
        disk.damaged_key_pages.add(number)
        for row in lost:
            self._cluster.met[f"key of a row {row[:1].decode()} lost"] += 1
            disk.note_key_lost(row)

    def _may_lose(self, machine, row):
        """Return whether a row may lose its key. If so, record the loss of its copy."""
        watch, value = self._cluster.watch, machine.disk.values[row]
        if row in machine.under_way:
            return False
        match row[:1]:
            case keys.RECORD_PREFIX:
                document_id, encoded = keys.document_id_of(row), value
            case keys.HINT_PREFIX:
                document_id, encoded = keys.document_id_of(row), decode_hint(value)[1]
            case keys.QUARANTINE_PREFIX:
                document_id, encoded = keys.document_id_of(row), decode_quarantine_row(value)[2]
            case keys.OUTBOX_PREFIX:
                document_id, encoded = ENTRY_ROW.unpack_from(value)[2], value[ENTRY_ROW.size :]
            case keys.KEY_VOTE_PREFIX:
                return watch.atlas.damages_copy(machine.name, keys.document_id_of(row), None)
            case _:
                return True
        commits, record = watch.commits.get(document_id), readable(document_id, encoded)
        if not (commits and record) or commits[-1].at_s > self._cluster.now_s() - _SETTLED_S:
            return False
        return watch.atlas.damages_copy(machine.name, document_id, record)


def _pages(content):
    return len(content) // PAGE_BYTES
