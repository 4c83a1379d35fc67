"""Damages a copy of a followed backup and of its recovery key, and judges what is left.

Rules
-----
I112  A salvage restores no content but that of the intact backup, and its counts are true.
I113  A verification passes only with the files and the key that a restore accepts.
"""

import json
from compression import zstd
from pathlib import Path
from types import SimpleNamespace

from msgspec.structs import replace

from cluster.backup.format.reading import open_backup
from cluster.backup.restore import driver, salvaging, startup, verifying
from cluster.backup.storage.backends import UnpackedStorage
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError
from cluster.keys import recovery_key
from cluster.keys.key_file import generate_key, parse_keys
from kvnode.topology.ids import fingerprint_secret
from tests.simulation.following.target import Target, TargetStorage
from tests.simulation.invariants import BOUNDS

SALVAGES, WITHHELD = "follower: salvages", "follower: documents withheld"
KEYS = "follower: recovery keys checked"
COUNTED = SALVAGES, WITHHELD, KEYS
_MANIFEST = "manifest.json"
_PASTES = (
    lambda text: text,
    lambda text: text.replace("\n", " "),
    lambda text: "> " + text.replace("\n", "\n> "),
)


def listed_files(files):
    return [_MANIFEST, *(file.name for file in _open(files).manifest.files())]


def damaged(files, names, chance):
    """Return the files of a backup, of which some are removed, truncated or have a flipped bit."""
    files = dict(files)
    for name in names:
        content = bytearray(files.pop(name))
        how = chance.choice(["remove", "truncate", "flip"][: 2 if name == _MANIFEST else 3])
        if how == "flip" and content:
            content[chance.randrange(len(content))] ^= 1 << chance.randrange(8)
            files[name] = bytes(content)
        elif how == "truncate" and content:
            files[name] = bytes(content[: len(content) // 2])
    return files


def judge_damage(watch, names, chance, met):
    """Check I112 and I113 for a copy of the watched backup in which these files are damaged."""
    files = watch.target.files
    broken = damaged(files, names, chance)
    is_verified = _succeeds(lambda: not verifying.check_files(_open(broken), 0).faults)
    is_restorable = _succeeds(
        lambda: driver.check_restorable(_open(broken), driver.RestoreOptions())
    )
    if is_verified and not is_restorable:
        watch.violated("I113", f"a verification passes, but no restore works without {names}")
    if _MANIFEST in names:
        if is_restorable:
            watch.violated("I112", "a backup is restored without its manifest")
        return
    # A follower's clock that is behind dates its layers before an expiry that has happened.
    now_ms = BOUNDS.start_ms + 1000 * (min(watch.lost_s, watch.now_s()) + BOUNDS.clock_error_s)
    backup = salvaging.salvage(_open(broken), int(now_ms))
    restored = {
        line.id: line.content for line in backup.newest_records() if line.content is not None
    }
    rescued = {name: lines.open().read() for name, lines in backup.substitutes.items()}
    for name, content in rescued.items():
        original = _lines_in(files[name])
        if altered := [line for line in _lines_in(content) if line not in original]:
            watch.violated("I112", f"{name} never had the rescued lines {altered}")
    intact, left = _newest_lines(files), _newest_lines(files | rescued)
    for key, content in restored.items():
        # The newest line may be in a damaged file, as long as an intact file has the same one.
        if intact[key][1].get("content") != content or intact[key][1] != left[key][1]:
            watch.violated("I112", f"without {names}, {key} comes back as {content!r}")
    losses = salvaging.losses_of(backup) or salvaging.Losses({}, 0, 0)
    withheld = {key for key, (_, line) in left.items() if "content" in line} - restored.keys()
    live = {key for key, (_, line) in intact.items() if _is_live(line)}
    lost = live - restored.keys() - withheld
    newest_ms = max((layer.complete_to_ms for layer in backup.manifest.layers), default=0)
    withheld = {key for key in withheld if not _has_ended(left[key][1], newest_ms)}
    current = [key for key in withheld if not _has_ended(left[key][1], now_ms)]
    # An incomplete update may leave a deleted document in the index of the live ones too. Its later
    # removal from there looks like a new line.
    needless = [key for key in current if key in live and intact[key][0] == left[key][0]]
    # An expired document is no loss, and its line may have outlived its entry in the index.
    missed = [key for key in lost if not _has_ended(intact[key][1], max(now_ms, newest_ms))]
    is_true = losses.lost is None or (len(missed) <= losses.lost <= len(lost) and not needless)
    if losses.withheld != len(withheld) or not is_true:
        what = f"without {names}, {withheld} are withheld and {lost} lost, but it reports {losses}"
        watch.violated("I112", f"{what}; needlessly withheld: {needless}")
    met[SALVAGES] += 1
    met[WITHHELD] += len(withheld)


def judge_key(watch, chance, met):
    """Check I113 for a recovery key that was pasted, and perhaps mistyped."""
    secret, other = chance.randbytes(32), chance.randbytes(32)
    manifest = replace(_open(watch.target.files).manifest, secret_id=fingerprint_secret(secret))
    saved = chance.choice([secret, other])
    text = recovery_key.format_recovery_key(parse_keys(generate_key(), "a key"), saved.hex())
    keys = parse_keys(chance.choice(_PASTES)(text), "the saved key")
    place = ClusterDirectory(Path("new")), UnpackedStorage("the target", keys)
    is_restored = _succeeds(lambda: startup.require_identity(*place, manifest))
    if (
        not startup.check_key(keys, manifest).restores_everything
        == is_restored
        == (saved == secret)
    ):
        watch.violated("I113", f"a check misjudges a key; the restore accepts it: {is_restored}")
    met[KEYS] += 1


def _open(files):
    return open_backup(TargetStorage(Target(files), SimpleNamespace(dead=False)))


def _succeeds(check):
    try:
        return bool(check())
    except CommandError:
        return False


def _is_live(line):
    return "content" in line and "deleted_at_ms" not in line


def _has_ended(line, at_ms):
    return any(0 < line.get(end, 0) <= at_ms for end in ("expires_at_ms", "delete_at_ms"))


def _newest_lines(files):
    """Return the file and the last line of each id, read without the product's reader."""
    parts = [part for layer in json.loads(files[_MANIFEST])["layers"] for part in layer["parts"]]
    return {
        line["id"]: (name, line)
        for name in (part["data"]["name"] for part in parts)
        for line in _lines_in(files[name])
    }


def _lines_in(content):
    """Return a data file's lines, without the only field that is not part of their records."""
    lines = map(json.loads, zstd.decompress(content).splitlines() if content else ())
    return [line | {"expired_by_ms": 0} for line in lines]
