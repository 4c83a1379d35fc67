"""Searching and filtering an index file gives the same result as reading all its entries."""

from random import Random

import pytest

from cluster.backup.format.index import Index, IndexWriter, filter_index_file
from cluster.backup.format.manifest import BackupLayer, LayerPart
from cluster.backup.format.writing import write_file
from cluster.backup.storage.backends import BackupError, DirectoryStorage
from kvnode.views.backup import DELETED, EXPIRING, MerkleTreeRange

IDS = [bytes([number]) * 16 for number in range(30)]


def packed(ranges):
    writer = IndexWriter()
    writer.add(ranges)
    return writer.to_bytes()


def stored(directory, ranges):
    storage = DirectoryStorage(directory)
    file = write_file(storage, "1.records/000.index", packed(ranges))
    layer = BackupLayer(0, 0, parts=[LayerPart(0, 1, 0, file, file)])
    return storage, file, Index(storage, [layer])


@pytest.mark.parametrize("seed", range(20))
def test_search_and_filter_match_a_model(tmp_path, seed):
    random = Random(seed)
    places = [MerkleTreeRange(*map(random.randrange, (2, 5, 6))) for _ in range(40)]
    ranges = {
        place: {one: random.getrandbits(64) for one in random.sample(IDS, random.randrange(4))}
        for place in (sorted(places) if seed % 2 else places)
    }
    storage, file, index = stored(tmp_path, ranges)
    wanted = {*random.sample(IDS, 4)}
    buckets = sorted(place for place in ranges if place.family in (EXPIRING, DELETED))
    assert index.buckets_listing(0, wanted) + index.buckets_listing(1, wanted) == [
        place for place in buckets if wanted & ranges[place].keys()
    ]
    ended = [place for place in buckets if place.first_leaf_or_bucket <= 1]
    assert index.buckets_up_to(0, 1) + index.buckets_up_to(1, 1) == ended

    def keep(place, records):
        if place.family > DELETED:
            return records
        return {} if place in ended else {one: records[one] for one in records if one not in wanted}

    assert filter_index_file(storage, file, wanted, 1, keep) == packed(
        {place: keep(place, records) for place, records in ranges.items()}
    )


def test_search_reads_a_partition_at_once_and_detects_corruption(tmp_path):
    ranges = {MerkleTreeRange(0, DELETED, at): {one: at + 1} for at, one in enumerate(IDS)}
    storage, file, index = stored(tmp_path, ranges)
    reads, read_at = [], storage.read_at
    storage.read_at = lambda *arguments: reads.append(arguments) or read_at(*arguments)
    assert index.buckets_listing(0, {IDS[3]}) == [MerkleTreeRange(0, DELETED, 3)]
    assert len(reads) == 1
    path = tmp_path / file.name
    path.write_bytes(path.read_bytes()[:-24] + bytes(24))
    with pytest.raises(BackupError, match="is corrupt"):
        index.buckets_listing(0, {IDS[-1]})
