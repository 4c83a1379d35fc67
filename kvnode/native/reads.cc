#include "reads.h"

#include <strings.h>

#include <algorithm>
#include <string_view>

#include "codec.h"
#include "representation.h"

namespace stele {
namespace {

using leveldb::Slice;

constexpr char kRead[] = "GET /documents/";
constexpr char kSession[] = "\r\nStele-Session:";
constexpr size_t kReadBytes = sizeof kRead - 1, kSessionBytes = sizeof kSession - 1;
constexpr size_t kIdTextBytes = 36;
// Tokens of identity providers are long.
constexpr size_t kHeadersBytesMax = 8192;

// Reads an id in its canonical form, in upper or lower case, and writes it in lower case.
bool ParseId(const Slice& text, DocumentId* id, std::string* lower) {
  size_t digits = 0;
  if (text.size() != kIdTextBytes) return false;
  // Digits and hyphens have this bit already.
  lower->assign(text.data(), text.size());
  for (char& character : *lower) character = static_cast<char>(character | 0x20);
  for (size_t at = 0; at < text.size(); at++) {
    if (at == 8 || at == 13 || at == 18 || at == 23) {
      if (text[at] != '-') return false;
      continue;
    }
    const int value = HexValue(text[at]);
    if (value < 0) return false;
    char& byte = (*id)[digits / 2];
    byte = static_cast<char>(digits % 2 == 0 ? value << 4 : byte | value);
    digits++;
  }
  return digits == 2 * id->size();
}

// A read as a client has sent it. The slices are parts of its bytes.
struct Request {
  Slice id_text;
  // The token of the session, or empty.
  Slice token;
  // All that follows the id, without the token.
  std::string headers;
};

// Returns false if this is no read of a document, or Python has to find the token.
bool Split(const Slice& data, Request* request) {
  Fields parts(data);
  const Slice begins = parts.Take(kReadBytes);
  request->id_text = parts.Take(kIdTextBytes);
  const Slice rest = parts.Rest();
  if (!parts.IsWhole() || begins != Slice(kRead, kReadBytes) || rest.size() > kHeadersBytesMax) {
    return false;
  }
  const std::string_view lines(rest.data(), rest.size());
  size_t begin = 0, end = 0;
  for (size_t at = lines.find('\r'); at < lines.size(); at = lines.find('\r', at + 1)) {
    if (lines.size() - at <= kSessionBytes ||
        strncasecmp(lines.data() + at, kSession, kSessionBytes) != 0) {
      continue;
    }
    // There may be several, and white space is free. What is overlooked would count as a part of
    // the other headers.
    if (begin > 0 || lines[at + kSessionBytes] != ' ') return false;
    begin = at + kSessionBytes + 1;
    end = std::min(lines.find('\r', begin), lines.size());
    if (end == begin) return false;  // An empty token is an error, which Python reports.
  }
  request->token = Slice(lines.data() + begin, end - begin);
  request->headers.assign(lines, 0, begin).append(lines, end);
  return true;
}

// A document as it is stored.
struct Found {
  std::string record;
  // Its slices are parts of the record.
  Create create;
  int partition;
};

// Returns false if there is no such document, or its record is damaged.
bool Find(Database* database, const DocumentId& shown_id, const DocumentId& mask, int partitions,
          uint64_t now_ms, Found* found) {
  const DocumentId id = Masked(shown_id, mask);
  found->partition = PartitionOf(id, static_cast<unsigned>(partitions));
  return database->GetRecord(RecordKey(id), &found->record).ok() &&
         DecodeExisting(SliceOf(id), found->record, now_ms, &found->create);
}

// Adds the head of an answer, from its second line to the last but one. `acks` is the line that
// says how many replicas have answered.
void AppendHead(std::string* to, const Create& create, const Slice& acks, const std::string& token,
                size_t body_size) {
  to->append("Content-Type: application/json\r\nCache-Control: private, no-cache\r\nETag: \"");
  AppendHex(to, create.checksum);
  to->append("\"\r\n");
  Append(to, acks);
  to->append("Stele-Session: ").append(token);
  to->append("\r\nContent-Length: ").append(std::to_string(body_size)).append("\r\n");
}

}  // namespace

bool Reads::Learn(Database* database, const Slice& data, uint64_t now_ms, const Slice& start,
                  const Slice& answer, const Reader& reader) noexcept {
  Request request;
  if (!Split(data, &request) || !readers_.emplace(request.headers, reader).second) return false;
  Answer own;
  if (Read(database, data, now_ms, start, Slice(), &own) && Slice(own.bytes) == answer) return true;
  readers_.erase(request.headers);
  return false;
}

bool Reads::Read(Database* database, const Slice& data, uint64_t now_ms, const Slice& start,
                 const Slice& end, Answer* answer) const {
  // They keep their memory from one read to the next.
  thread_local Request request;
  thread_local std::string id_text, body, token;
  thread_local Found found;
  DocumentId shown_id;
  if (!Split(data, &request) || !ParseId(request.id_text, &shown_id, &id_text)) return false;
  const auto known = readers_.find(request.headers);
  if (known == readers_.end()) return false;
  const Reader& reader = known->second;
  const Create& create = found.create;
  body.clear();
  token.clear();
  if (!Find(database, shown_id, reader.mask, partitions_, now_ms, &found) ||
      !AppendDocument(&body, id_text, create) ||
      !tokens_.AppendAfter(&token, request.token, SliceOf(shown_id), create, now_ms)) {
    return false;
  }
  std::string* const bytes = &answer->bytes;
  bytes->assign(start.data(), start.size());
  AppendHead(bytes, create, acks_, token, body.size());
  Append(bytes, end);
  bytes->append(body);
  answer->reader_number = reader.number;
  answer->partition = found.partition;
  return true;
}

bool Reads::ReadOne(Database* database, const Slice& name, const DocumentId& mask, uint64_t now_ms,
                    std::string* result, std::string* row, int* partition) const {
  thread_local Found found;
  thread_local std::string id_text;
  DocumentId shown_id;
  if (!ParseId(name, &shown_id, &id_text)) return false;
  result->assign("{\"status\":200,\"document\":");
  if (!Find(database, shown_id, mask, partitions_, now_ms, &found) ||
      !AppendDocument(result, id_text, found.create)) {
    return false;
  }
  result->push_back('}');
  *row = tokens_.Row(SliceOf(shown_id), found.create, now_ms);
  *partition = found.partition;
  return true;
}

// The Python class --------------------------------------------------------------------------------

namespace {

PyObject* NewReads(PyTypeObject* type, PyObject* positional, PyObject* named) {
  static const char* const kNames[] = {"key", "region", "kept_ms", "acks", "partitions", nullptr};
  unsigned long long kept_ms;
  int partitions;
  Slice key, region, acks;
  if (!PyArg_ParseTupleAndKeywords(positional, named, "$O&O&KO&i:Reads", const_cast<char**>(kNames),
                                   SliceArgument, &key, SliceArgument, &region, &kept_ms,
                                   SliceArgument, &acks, &partitions)) {
    return nullptr;
  }
  return Object<Reads>::New(type, Tokens(key, region, kept_ms), acks.ToString(), partitions);
}

// learn(database, request, now_ms, start, answer, mask, number) -> bool
PyObject* Learn(PyObject* self, PyObject* arguments) {
  PyObject* of;
  unsigned long long now_ms;
  Reader reader;
  Slice data, start, answer;
  if (!PyArg_ParseTuple(arguments, "OO&KO&O&O&i:learn", &of, SliceArgument, &data, &now_ms,
                        SliceArgument, &start, SliceArgument, &answer, IdArgument, &reader.mask,
                        &reader.number)) {
    return nullptr;
  }
  Database* const database = DatabaseOf(of);
  if (database == nullptr) return nullptr;
  return PyBool_FromLong(
      Object<Reads>::Of(self).Learn(database, data, now_ms, start, answer, reader));
}

PyObject* Forget(PyObject* self, PyObject*) {
  Object<Reads>::Of(self).Forget();
  Py_RETURN_NONE;
}

// read(database, request, now_ms, start, number, end)
//     -> (answer, number of the reader, partition) | None
//
// `start` ends with an id that goes on with the number of the answer.
PyObject* Read(PyObject* self, PyObject* const* arguments, Py_ssize_t count) {
  Slice data, start, end;
  if (count != 6) {
    PyErr_SetString(PyExc_TypeError, "read takes six arguments");
    return nullptr;
  }
  Database* const database = DatabaseOf(arguments[0]);
  if (database == nullptr || !ToSlice(arguments[1], &data) || !ToSlice(arguments[3], &start) ||
      !ToSlice(arguments[5], &end)) {
    return nullptr;
  }
  const unsigned long long now_ms = PyLong_AsUnsignedLongLong(arguments[2]);
  const unsigned long long number = PyLong_AsUnsignedLongLong(arguments[4]);
  if (PyErr_Occurred() != nullptr) return nullptr;
  thread_local std::string first_lines;
  thread_local Answer answer;
  first_lines.assign(start.data(), start.size());
  AppendAnswerNumber(&first_lines, number);
  if (!Object<Reads>::Of(self).Read(database, data, now_ms, first_lines, end, &answer)) {
    Py_RETURN_NONE;
  }
  return Py_BuildValue("y#ii", answer.bytes.data(), static_cast<Py_ssize_t>(answer.bytes.size()),
                       answer.reader_number, answer.partition);
}

// read_all(database, ids as text, mask, now_ms) -> [(result, row of the session, partition) | None,
// ...]
PyObject* ReadAll(PyObject* self, PyObject* arguments) {
  PyObject *of, *names;
  unsigned long long now_ms;
  DocumentId mask;
  if (!PyArg_ParseTuple(arguments, "OO!O&K:read_all", &of, &PyList_Type, &names, IdArgument, &mask,
                        &now_ms)) {
    return nullptr;
  }
  Database* const database = DatabaseOf(of);
  if (database == nullptr) return nullptr;
  Reference all(PyList_New(0));
  std::string result, row;
  int partition;
  for (Py_ssize_t at = 0; all != nullptr && at < PyList_Size(names); at++) {
    Slice name;
    if (!ToText(PyList_GetItem(names, at), &name)) return nullptr;
    const bool is_found =
        Object<Reads>::Of(self).ReadOne(database, name, mask, now_ms, &result, &row, &partition);
    PyObject* const one =
        is_found ? Py_BuildValue("y#y#i", result.data(), static_cast<Py_ssize_t>(result.size()),
                                 row.data(), static_cast<Py_ssize_t>(row.size()), partition)
                 : Py_NewRef(Py_None);
    if (!AddTo(all, one)) return nullptr;
  }
  return all.release();
}

PyMethodDef kMethods[] = {Method<Learn>("learn", METH_VARARGS),
                          Method<ReadAll>("read_all", METH_VARARGS),
                          Method<Forget>("forget", METH_NOARGS),
                          Method<Read>("read", METH_FASTCALL),
                          {}};

}  // namespace

bool AddReads(PyObject* module) {
  return AddType<Reads>(module, "kvnode.native.core.Reads", kMethods, nullptr,
                        Callable<NewReads>::Call) != nullptr;
}

PyObject* ShownDocument(PyObject*, PyObject* arguments) {
  Slice start, name, acks, key, rows;
  Create create;
  if (!PyArg_ParseTuple(arguments, "O&O&O&KKO&O&O&O&:shown_document", TextArgument, &start,
                        TextArgument, &name, SliceArgument, &create.content, &create.created_at_ms,
                        &create.expires_at_ms, SliceArgument, &create.checksum, TextArgument, &acks,
                        SliceArgument, &key, SliceArgument, &rows)) {
    return nullptr;
  }
  std::string head = start.ToString(), body, token;
  if (!AppendDocument(&body, name.ToString(), create)) Py_RETURN_NONE;
  Tokens(key, Slice(), 0).AppendToken(&token, rows);
  AppendHead(&head, create, acks, token, body.size());
  return ToPair(head, body);
}

}  // namespace stele
