"""Reads documents from bytes, as ``stele load`` reads them from a file."""

import io
from contextlib import closing

from cluster.loading.documents import RejectedInput
from cluster.loading.files import copy_pipe_to_temporary_file, read_deduplicated_documents
from cluster.loading.formats import InputOptions


def read_items(content, name="file", **asked):
    raw = content.encode() if isinstance(content, str) else content
    with closing(copy_pipe_to_temporary_file(name, io.BytesIO(raw))) as pipe:
        seen = {}
        found = list(read_deduplicated_documents([pipe], InputOptions(**asked), seen))
        assert (
            list(read_deduplicated_documents([pipe], InputOptions(**asked), seen)) == found
        )  # now from the disk
    return found


def reason_of(items):
    (item,) = items
    assert isinstance(item, RejectedInput), item
    return f"{item.position}: {item.reason}"
