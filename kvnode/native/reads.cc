#include "reads.h"

#include <string>

#include "arguments.h"
#include "codec.h"
#include "database.h"
#include "keys.h"
#include "representation.h"
#include "responses.h"
#include "session.h"

namespace stele {
namespace {

using leveldb::Slice;

// One read of the local replica. The slices of `create` point into `record`.
struct Lookup {
  std::string record, noted;
  Create create;
  long partition;

  // Returns false unless the record is intact, live and consistent with the session.
  bool Run(Database* database, const Sighting& sighting, const DocumentId& mask,
           uint64_t partitions, const Session& session) {
    const DocumentId stored_id = Masked(sighting.id, mask);
    partition = PartitionOf(stored_id, static_cast<unsigned>(partitions));
    return database->GetRecord(RecordKey(stored_id), &record).ok() &&
           DecodeExisting(SliceOf(stored_id), record, sighting.now_ms, &create) &&
           NoteShown(session, sighting, create, &noted);
  }
};

// Parses the path of a document. Its id may be in upper or lower case.
bool ParsePath(Slice path, DocumentId* id) {
  const Slice prefix = "/documents/";
  if (!path.starts_with(prefix) || path.size() != prefix.size() + 36) return false;
  const char* digit = path.data() + prefix.size();
  for (size_t at = 0; at < id->size(); at++, digit += 2) {
    if ((at == 4 || at == 6 || at == 8 || at == 10) && *digit++ != '-') return false;
    const int high = HexValue(digit[0]), low = HexValue(digit[1]);
    if (high < 0 || low < 0) return false;
    (*id)[at] = static_cast<char>(high << 4 | low);
  }
  return true;
}

// Reads a str that came from a client. Returns false, without an error, if it has no UTF-8 form.
bool ToClientText(PyObject* text, Slice* utf8) {
  if (ToText(text, utf8)) return true;
  PyErr_Clear();
  return false;
}

// The constant parts of a response: `ReplyWriter.parts_of_local_read`.
struct Parts {
  std::string start, by_id, by_key, acks;
};

// Formats the response of `ReplyWriter.document`. Its buffers keep their memory between reads.
class ReadResponder {
 public:
  ReadResponder(HeadWriter writer, const Slice& region, uint64_t kept_ms, uint64_t partitions,
                Parts parts)
      : writer_(std::move(writer)),
        region_(region.ToString()),
        kept_ms_(kept_ms),
        partitions_(partitions),
        parts_(std::move(parts)) {}

  PyObject* Respond(Database* database, const DocumentId& mask, uint64_t now_ms, PyObject* name,
                    PyObject* token, const Slice& end) {
    Sighting sighting{{}, region_, kept_ms_, now_ms};
    const bool by_key = PyBytes_Check(name);
    Slice text;
    if (by_key && !ToId(name, &sighting.id)) return nullptr;
    brought_.clear();
    body_.clear();
    if ((!by_key && !(ToClientText(name, &text) && ParsePath(text, &sighting.id))) ||
        (token != Py_None &&
         !(ToClientText(token, &text) && writer_.tokens().Read(text, &brought_))) ||
        !lookup_.Run(database, sighting, mask, partitions_, {Slice(), brought_}) ||
        !AppendDocument(&body_, sighting.id, lookup_.create)) {
      Py_RETURN_NONE;
    }
    response_.assign(parts_.start);
    writer_.AppendNextId(&response_);
    response_.append("\r\n").append(by_key ? parts_.by_key : parts_.by_id);
    writer_.AppendTail(&response_, lookup_.create, parts_.acks, {lookup_.noted, brought_},
                       body_.size());
    if (by_key) {
      AppendId(&response_.append("Content-Location: /documents/"), sighting.id);
      response_.append("\r\n");
    }
    response_.append(end.data(), end.size()).append(body_);
    return TupleOf(Reference(PyLong_FromLong(lookup_.partition)), Reference(ToBytes(response_)),
                   Reference(PyLong_FromSize_t(body_.size())));
  }

 private:
  HeadWriter writer_;
  const std::string region_;
  const uint64_t kept_ms_, partitions_;
  const Parts parts_;
  Lookup lookup_;
  std::string brought_, body_, response_;
};

// ReadResponder(key, region, kept_ms, partitions, id_prefix, start, by_id, by_key, acks)
PyObject* NewResponder(PyTypeObject* type, PyObject* positional, PyObject*) {
  Slice key, region;
  uint64_t kept_ms, partitions;
  Text id_prefix, start, by_id, by_key, acks;
  if (!UnpackTuple(positional, &key, &region, &kept_ms, &partitions, &id_prefix, &start, &by_id,
                   &by_key, &acks)) {
    return nullptr;
  }
  return Object<ReadResponder>::New(type, HeadWriter(key, id_prefix.utf8), region, kept_ms,
                                    partitions,
                                    Parts{start.utf8.ToString(), by_id.utf8.ToString(),
                                          by_key.utf8.ToString(), acks.utf8.ToString()});
}

// respond(database, mask, now_ms, (name, token, end)) -> (partition, response, body size) | None
//
// `name` is the path of the document, or the bytes of its id for a read by key. `token` is that of
// the session, or None. `end` is the rest of the head.
PyObject* Respond(PyObject* self, PyObject* const* arguments, Py_ssize_t count) {
  PyObject *opened, *read, *name, *token;
  DocumentId mask;
  uint64_t now_ms;
  Slice end;
  if (!Unpack(arguments, count, &opened, &mask, &now_ms, &read) ||
      !UnpackTuple(read, &name, &token, &end)) {
    return nullptr;
  }
  Database* const database = DatabaseOf(opened);
  if (database == nullptr) return nullptr;
  return Object<ReadResponder>::Of(self).Respond(database, mask, now_ms, name, token, end);
}

PyMethodDef kMethods[] = {Method<Respond>("respond", METH_FASTCALL), {}};

}  // namespace

PyObject* ReadLive(PyObject*, PyObject* const* arguments, Py_ssize_t count) {
  PyObject *create_type, *opened, *read;
  Sighting sighting;
  Session session;
  uint64_t partitions;
  DocumentId mask;
  if (!Unpack(arguments, count, &create_type, &sighting.region, &sighting.kept_ms, &partitions,
              &opened, &mask, &sighting.now_ms, &read) ||
      !UnpackTuple(read, &sighting.id, &session.noted, &session.brought)) {
    return nullptr;
  }
  Database* const database = DatabaseOf(opened);
  if (database == nullptr) return nullptr;
  Lookup lookup;
  if (!lookup.Run(database, sighting, mask, partitions, session)) Py_RETURN_NONE;
  const Reference create = NewCreate(create_type, lookup.create);
  if (create == nullptr) return nullptr;
  return TupleOf(Reference(PyLong_FromLong(lookup.partition)), create,
                 Reference(ToBytes(lookup.noted)));
}

bool AddReadResponder(PyObject* module) {
  return AddType<ReadResponder>(module, "kvnode.native.core.ReadResponder", kMethods, nullptr,
                                Callable<NewResponder>::Call) != nullptr;
}

}  // namespace stele
