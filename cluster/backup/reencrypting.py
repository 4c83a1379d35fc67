"""Rewrites the files of a backup that have other recipients than the key file, or none.

That encrypts a backup that had no key, and it rotates keys.

Rules
-----
1. A part is written under new names, then the manifest switches to it, and only then are its old
   files removed. So a crash loses nothing, and the pass needs free space for one part only.
2. A file is verified first, because its copy would get a valid checksum even if it is corrupt.
"""

import shutil
from collections.abc import Iterator

from msgspec.structs import replace

from cluster.backup.integrity import require_intact_files
from cluster.backup.manifest import BackupFile, Manifest
from cluster.backup.storage import Storage, next_revision_name
from cluster.backup.writing import commit_file, create_file


def reencrypt_parts(storage: Storage, manifest: Manifest) -> Iterator[Manifest]:
    """Rewrite one part after the other, and yield the manifest that lists it.

    The caller must write each manifest, and remove the files that it no longer lists.
    """
    outdated = {file for file in manifest.files() if file.recipients != storage.keys.recipients}
    assert storage.keys or not outdated, "a backup is never decrypted"

    def rewrite(file: BackupFile) -> BackupFile:
        if file not in outdated:
            return file
        require_intact_files(storage, manifest, {file.name})
        name = next_revision_name(file.name)
        with storage.open_content(file.name) as content, create_file(storage, name) as copy:
            shutil.copyfileobj(content, copy)
            return commit_file(storage, name, copy)

    for layer_number in range(len(manifest.layers)):
        for part_number, part in enumerate(manifest.layers[layer_number].parts):
            if part.data in outdated or part.index in outdated:
                layers, parts = [*manifest.layers], [*manifest.layers[layer_number].parts]
                parts[part_number] = replace(
                    part, data=rewrite(part.data), index=rewrite(part.index)
                )
                layers[layer_number] = replace(layers[layer_number], parts=parts)
                manifest = replace(manifest, layers=layers)
                yield manifest
