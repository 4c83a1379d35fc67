// Formats the two most frequent responses, 200 to a read and 201 to a create, exactly as
// ReplyWriter in docservice/http/wire/replies.py does.

#ifndef STELE_NATIVE_RESPONSES_H_
#define STELE_NATIVE_RESPONSES_H_

#include <leveldb/slice.h>

#include <cstdint>
#include <string>

#include "codec.h"
#include "python.h"
#include "session.h"

namespace stele {

// Writes the header lines that the responses to a read and to a create share.
class HeadWriter {
 public:
  // `key` signs session tokens. Each writer needs its own `id_prefix`.
  HeadWriter(const leveldb::Slice& key, const leveldb::Slice& id_prefix)
      : tokens_(key), id_prefix_(id_prefix.ToString()) {}

  Tokens& tokens() { return tokens_; }

  // Appends a new request id.
  void AppendNextId(std::string* to);

  // Appends the lines from ETag to Content-Length. `acks` is the line Stele-Acks.
  void AppendTail(std::string* to, const Create& create, const leveldb::Slice& acks,
                  const Session& session, size_t body_bytes);

 private:
  Tokens tokens_;
  const std::string id_prefix_;
  uint64_t count_ = 0;
};

// Adds the class CreateResponder to a module. Returns false after it has set an error.
bool AddCreateResponder(PyObject* module);

}  // namespace stele

#endif  // STELE_NATIVE_RESPONSES_H_
