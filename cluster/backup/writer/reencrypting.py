"""Rewrites the files of a backup that have other recipients than the key file, or none.

That encrypts a backup that had no key, and it rotates keys.

Rules
-----
1. A part is written under new names, then the manifest switches to it, and only then are its old
   files removed. So a crash loses nothing, and the pass needs free space for one part only.
2. A file is verified first, because its copy would get a valid checksum even if it is corrupt.
"""

import shutil

from msgspec.structs import replace

from cluster.backup.format.integrity import require_intact_files
from cluster.backup.format.manifest import BackupFile
from cluster.backup.format.writing import commit_file, create_file
from cluster.backup.storage.backends import next_revision_name
from cluster.backup.writer.target import Target


def reencrypt_next_part(target: Target) -> bool:
    """Rewrite and commit the first part that has other recipients. Returns False if none has."""
    storage, manifest = target.storage, target.manifest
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

    for position, layer in enumerate(manifest.layers):
        for part in layer.parts:
            if part.data in outdated or part.index in outdated:
                new = replace(part, data=rewrite(part.data), index=rewrite(part.index))
                target.replace_layers(position, 1, [layer.with_part(part, new)])
                return True
    return False
