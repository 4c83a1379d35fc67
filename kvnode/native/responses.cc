#include "responses.h"

#include <charconv>

#include "arguments.h"
#include "representation.h"

namespace stele {
namespace {

using leveldb::Slice;

void AppendInteger(std::string* to, uint64_t number, int base) {
  char digits[20];
  to->append(digits, std::to_chars(digits, digits + sizeof digits, number, base).ptr);
}

// The buffers keep their memory between responses.
struct CreateResponder {
  HeadWriter writer;
  // The head up to the request id.
  std::string start;
  std::string head{}, body{};
};

// CreateResponder(key, id_prefix, start)
PyObject* NewResponder(PyTypeObject* type, PyObject* positional, PyObject*) {
  Slice key;
  Text id_prefix, start;
  if (!UnpackTuple(positional, &key, &id_prefix, &start)) return nullptr;
  return Object<CreateResponder>::New(type, HeadWriter(key, id_prefix.utf8), start.utf8.ToString());
}

// new_request_id() -> str
PyObject* NewRequestId(PyObject* self, PyObject*) {
  auto& [writer, start, text, body] = Object<CreateResponder>::Of(self);
  text.clear();
  writer.AppendNextId(&text);
  return PyUnicode_FromStringAndSize(text.data(), static_cast<Py_ssize_t>(text.size()));
}

// respond(request_id, id, create, acks, noted, received) -> (head, body) | None
PyObject* Respond(PyObject* self, PyObject* const* arguments, Py_ssize_t count) {
  Text request_id, acks;
  DocumentId id;
  CreateArgument created;
  Session session;
  if (!Unpack(arguments, count, &request_id, &id, &created, &acks, &session.noted,
              &session.received)) {
    return nullptr;
  }
  auto& [writer, start, head, body] = Object<CreateResponder>::Of(self);
  body.clear();
  if (!AppendCreated(&body, id, created.create)) Py_RETURN_NONE;
  Append(&head.assign(start), request_id.utf8);
  AppendId(&head.append("\r\nContent-Type: application/json\r\nLocation: /documents/"), id);
  writer.AppendTail(&head.append("\r\n"), created.create, acks.utf8, session, body.size());
  return TupleOf(Reference(ToBytes(head)), Reference(ToBytes(body)));
}

PyMethodDef kMethods[] = {Method<NewRequestId>("new_request_id", METH_NOARGS),
                          Method<Respond>("respond", METH_FASTCALL),
                          {}};

}  // namespace

void HeadWriter::AppendNextId(std::string* to) {
  AppendInteger(&to->append(id_prefix_), ++count_, 16);
}

void HeadWriter::AppendTail(std::string* to, const Create& create, const Slice& acks,
                            const Session& session, size_t body_bytes) {
  AppendHex(&to->append("ETag: \""), create.checksum);
  if (create.generation != 0) AppendInteger(&to->append("-"), create.generation, 10);
  Append(&to->append("\"\r\n"), acks);
  tokens_.Write(session, &to->append("Stele-Session: "));
  AppendInteger(&to->append("\r\nContent-Length: "), body_bytes, 10);
  to->append("\r\n");
}

bool AddCreateResponder(PyObject* module) {
  return AddType<CreateResponder>(module, "kvnode.native.core.CreateResponder", kMethods, nullptr,
                                  Callable<NewResponder>::Call) != nullptr;
}

}  // namespace stele
