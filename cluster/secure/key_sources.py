"""Collects the node keys that an audit of a directory can use, from the files that have them.

A *source* is a node file, a cluster file, a cluster's directory, a file with the cluster secret, or
a list of node keys. A node file or a cluster file also leads to the lists that its settings name.

A surplus key does no harm, and the audit reports each key that it lacks. So a file that the
operator has not named is skipped if it is unusable.
"""

import glob
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from cluster.audit.node_keys import derive_node_key
from kvnode.config.key_list import NODE_PLACEHOLDER, credential_source, read_keys_from
from kvnode.config.key_list_format import looks_like_keys
from kvnode.config.nodefile import read_raw_settings_and_credentials
from kvnode.config.ownership import acting_as_owner
from kvnode.config.secret import LOCAL_SECRET_FILE
from kvnode.errors import ConfigError
from kvnode.views.pasting import DEFAULT_NODE_FILE_PATH

#: The sources in a cluster's directory.
_SOURCE_PATTERNS: Final = (LOCAL_SECRET_FILE, "cluster.toml", "*.stele")
_SETTINGS_SUFFIXES: Final = (".stele", ".toml")
_ENDS_OF_SOURCES: Final = (LOCAL_SECRET_FILE, "cluster.toml", ".stele")


@dataclass
class FoundKeys:
    """Node keys, and why the files that may have more were skipped."""

    keys: list[bytes] = field(default_factory=list, repr=False)
    problems: list[str] = field(default_factory=list)


def find_node_keys(
    directory: Path, named: Iterable[Path] = (), clusters: Iterable[Path] = ()
) -> FoundKeys:
    """Return the keys of the named sources, and of those that belong to a directory.

    The latter are the sources below the directory, those of the local cluster that contains it,
    this host's node file, and the sources in ``clusters``. Raises ConfigError if a named source is
    unusable.
    """
    found = FoundKeys()
    for path in named:
        if looks_like_keys(str(path)) and not os.path.lexists(path):
            raise ConfigError("--keys has a key, but needs a path. Pass the path of the list.")
        count, skipped = len(found.keys), len(found.problems)
        for source in _sources_in(path):
            _add_source(found, source)
        if len(found.keys) == count:
            advice = "Pass a node file, a cluster's directory, or a list of node keys."
            raise ConfigError(" ".join(found.problems[skipped:]) or f"{path} has no key. {advice}")
    parents = dict.fromkeys((*directory.absolute().parents, *directory.resolve().parents))
    places = [
        *(parent for parent in parents if os.path.exists(parent / LOCAL_SECRET_FILE)),  # noqa: PTH110
        *clusters,
        Path(DEFAULT_NODE_FILE_PATH),
    ]
    sources = [source for place in places for source in _sources_in(place)]
    for parent, _, names in directory.walk():
        sources += (parent / name for name in sorted(names) if name.endswith(_ENDS_OF_SOURCES))
    for source in dict.fromkeys(sources):
        if os.path.isfile(source):  # noqa: PTH113 (never raises)
            _add_source(found, source)
    return FoundKeys([*dict.fromkeys(found.keys)], [*dict.fromkeys(found.problems)])


def _sources_in(path: Path) -> Iterator[Path]:
    if not os.path.isdir(path):  # noqa: PTH112 (never raises)
        yield path
        return
    for pattern in _SOURCE_PATTERNS:
        yield from sorted(path.glob(pattern))


def _add_source(found: FoundKeys, path: Path) -> None:
    try:
        if path.suffix in _SETTINGS_SUFFIXES:
            _add_settings_file(found, path)
        else:
            with acting_as_owner(path), path.open("rb") as file:
                keys = read_keys_from(file, path)
            # A file with the cluster secret looks like a list of one key.
            found.keys += [derive_node_key(keys[0])] * (len(keys) == 1) + keys
    except ConfigError as error:
        found.problems.append(str(error))
    except OSError as error:
        found.problems.append(f"Cannot read {path}: {error.strerror}.")


def _add_settings_file(found: FoundKeys, path: Path) -> None:
    settings, bundle = read_raw_settings_and_credentials(path)
    if bundle and bundle.secret:
        found.keys.append(derive_node_key(bundle.secret_bytes))
    storage = settings.get("storage")
    if not (isinstance(storage, dict) and (setting := storage.get("node_keys"))):
        return
    listed = path.absolute().parent / str(setting)
    # A stopped service has no credentials, but root can read their sources.
    for template in filter(None, (listed, credential_source(listed))):
        pattern = glob.escape(str(template)).replace(NODE_PLACEHOLDER, "*")
        for name in sorted(glob.glob(pattern)):  # noqa: PTH207 (an absolute pattern)
            if os.path.isfile(name) and Path(name).suffix not in _SETTINGS_SUFFIXES:  # noqa: PTH113
                _add_source(found, Path(name))
