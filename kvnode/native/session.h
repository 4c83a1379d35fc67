// Session tokens, which record what a client has seen. docservice/sessions/session.py has the
// rules.

#ifndef STELE_NATIVE_SESSION_H_
#define STELE_NATIVE_SESSION_H_

#include <leveldb/slice.h>

#include <array>
#include <cstdint>
#include <string>
#include <string_view>

#include "codec.h"
#include "keys.h"
#include "python.h"
#include "sha256.h"

namespace stele {

// The rows of a docservice.sessions.session.Session.
struct Session {
  leveldb::Slice noted, received;
};

// Signs and verifies tokens with HMAC-SHA256, and masks their checksum prefixes. The keys are
// hashed in advance.
class Tokens {
 public:
  explicit Tokens(const leveldb::Slice& key);

  // Appends the token of a session.
  void Write(const Session& session, std::string* to);

  // Returns false unless the text is one valid token of this cluster.
  bool Read(const leveldb::Slice& text, std::string* rows);

 private:
  std::array<char, SHA256_DIGEST_LENGTH> Tag(std::string_view body) const;

  const SHA256_CTX inner_, outer_, mask_;
  // The bytes of the last token. The buffer is kept, so that a request allocates nothing here.
  std::string token_;
};

// The circumstances in which a client reads or creates a document, as its session records them.
struct Sighting {
  DocumentId id;
  // The tag of this node's region.
  leveldb::Slice region;
  // The minimum time for which a document is kept, unless it expires.
  uint64_t kept_ms;
  uint64_t now_ms;
};

// Computes the noted rows after the client is shown a document. Returns false if the session has a
// deletion or a different document under this id; Python resolves those cases. `noted` must not be
// a part of `session`.
bool NoteShown(const Session& session, const Sighting& sighting, const Create& create,
               std::string* noted);

// note_shown(region, kept_ms, id, create, noted, received, now_ms) -> noted | None
PyObject* NoteShownInPython(PyObject* module, PyObject* const* arguments, Py_ssize_t count);

// Adds the class Tokens to a module. Returns false after it has set an error.
bool AddTokens(PyObject* module);

}  // namespace stele

#endif  // STELE_NATIVE_SESSION_H_
