"""The messages about a document that went between machines, for the timeline of a failed run.

    16.3193 a1 to a2: MERGE, 1.2 ms
    16.3193 a1 to a3: MERGE, never came
    16.3213 a2 to a1: answer to MERGE, 0.4 ms

It lists the requests that name the document or concern a purge of its partition, and their
responses.
"""

from kvnode.model.codec import decode
from kvnode.rpc.frames import FRAME_BYTES_MAX, FrameDecoder
from kvnode.rpc.operations import OPERATIONS, Op
from kvnode.services.integrity import is_record_valid
from kvnode.topology.ids import partition_of
from tests.simulation.loop import TEST

_OF_A_PARTITION = (Op.PROMISE, Op.PURGED)
#: Answers, which are shown with the operation that they belong to.
_ANSWERS = (Op.REPLY, Op.FAILED)


def messages(cluster, document_id):
    """Return the messages about a document, each with the time at which it was sent."""
    partition = partition_of(document_id, cluster.ring.partitions)
    #: Requests that concern the document, by direction and request number.
    asked = {}
    for sent, message in _decoded(cluster.loop.network.sent):
        op = OPERATIONS[message[0]]
        if op in _ANSWERS:
            what = asked.get((sent.flow.back, message[1]))
            if what is None:
                continue
            what = f"answer to {what}" if op is Op.REPLY else f"{what} failed: {message[2]}"
        else:
            about = op in _OF_A_PARTITION and message[3:4] == [partition]
            if not about and not _mentions(message, document_id):
                continue
            what = asked[sent.flow, message[1]] = op.name
        took = f"{(sent.arrived_s - sent.at_s) * 1000:.1f} ms" if sent.arrived_s else "never came"
        damage = "" if sent.sound else ", damaged"
        yield sent.at_s, f"{sent.flow.source} to {sent.flow.target}: {what}, {took}{damage}"


def ids_by_sent_content(cluster, document_ids):
    """Return which of some documents a MERGE has sent with each content."""
    return {
        create.content: document_id
        for _, message in _decoded(cluster.loop.network.sent)
        if OPERATIONS[message[0]] is Op.MERGE
        for document_id, encoded in zip(message[-1][::2], message[-1][1::2], strict=True)
        if document_id in document_ids and (create := decode(document_id, encoded).create)
    }


def sent_creates(cluster, document_id):
    """Return the documents that any request has sent under an id, for example for a vote."""
    return {
        create
        for _, message in _decoded(cluster.loop.network.sent)
        if _mentions(message, document_id)
        for field in _flattened(message)
        if isinstance(field, bytes) and is_record_valid(document_id, field)
        if (create := decode(document_id, field).create)
    }


def _flattened(fields):
    for field in fields:
        yield from _flattened(field) if isinstance(field, list) else [field]


def _decoded(everything):
    """Every message, with the part that brought its last byte."""
    decoders = {}
    for sent in everything:
        if not isinstance(sent.part, bytes) or TEST in (sent.flow.source, sent.flow.target):
            continue
        decoder = decoders.setdefault(sent.flow, FrameDecoder(FRAME_BYTES_MAX))
        decoder.feed(sent.part)
        while (messages := decoder.next_frame()) is not None:
            for message in messages:
                yield sent, message


def _mentions(fields, document_id):
    return document_id in _flattened(fields)
