#include "documents.h"

#include <algorithm>
#include <array>
#include <string>

#include "arguments.h"
#include "blake2b.h"
#include "codec.h"
#include "keys.h"
#include "sha256.h"

namespace stele {
namespace {

using leveldb::Slice;

constexpr size_t kRandomBytes = 10;
constexpr int kTailBits = 16;

void SetVersion(DocumentId* id, unsigned version) {
  (*id)[6] = static_cast<char>(version << 4 | ((*id)[6] & 0x0F));
  (*id)[8] = static_cast<char>(0x80 | ((*id)[8] & 0x3F));
}

// Builds a time-ordered id in a partition, like `uuid7` in kvnode/topology/ids.py.
DocumentId IdInPartition(uint64_t now_ms, const Slice& random, unsigned partition,
                         unsigned partitions) {
  DocumentId id;
  for (size_t at = 0; at < 6; at++) id[at] = static_cast<char>(now_ms >> 8 * (5 - at));
  std::copy_n(random.data(), kRandomBytes, id.begin() + 6);
  SetVersion(&id, 7);
  const unsigned width = (1U << kTailBits) / partitions;
  const unsigned tail = partition * width + TailOf(SliceOf(id)) % width;
  id[14] = static_cast<char>(tail >> 8);
  id[15] = static_cast<char>(tail);
  return id;
}

// Derives an id from an idempotency key, like `id_from_idempotency_key` in kvnode/topology/ids.py.
DocumentId IdOfKey(const Slice& cluster_id, const Slice& tenant, const Slice& key) {
  std::string message;
  AppendNumber(&message, static_cast<uint16_t>(tenant.size()));
  Append(&message, tenant);
  Append(&message, key);
  DocumentId id;
  const auto digest = Blake2b(message, id.size(), cluster_id, "stele-id");
  std::copy_n(digest.begin(), id.size(), id.begin());
  SetVersion(&id, 8);
  return id;
}

// A docservice.creation.PreparedDocument. The references keep the slices valid.
struct PreparedDocument {
  Slice content, attributes, hashed_attributes;
  Text key;
  uint64_t ttl_s, expires_at_ms;
  bool is_keyed;
  Reference held_content, held_attributes, held_hashed_attributes, held_key;
};

// Returns false after it has set an error.
bool ToPreparedDocument(PyObject* object, PreparedDocument* to) {
  static const Attribute kContent("content"), kAttributes("attributes"), kTtl("ttl_s"), kKey("key"),
      kHashed("hashed_attributes"), kExpires("expires_at_ms");
  // Reading an attribute can run Python code, which could remove the object from its list.
  const Reference held(Py_NewRef(object));
  Reference ttl, expires;
  if (!kContent.Read(object, &to->held_content, &to->content) ||
      !kAttributes.Read(object, &to->held_attributes, &to->attributes) ||
      !kHashed.Read(object, &to->held_hashed_attributes, &to->hashed_attributes) ||
      !kTtl.Read(object, &ttl, &to->ttl_s) ||
      !kExpires.Read(object, &expires, &to->expires_at_ms)) {
    return false;
  }
  to->held_key = kKey.Of(object);
  if (to->held_key == nullptr) return false;
  to->is_keyed = to->held_key.get() != Py_None;
  return !to->is_keyed || Convert(to->held_key.get(), &to->key);
}

// Hashes a document's checksum, TTL and attributes, like `_fingerprint` in docservice/creation.py.
std::array<char, kFingerprintBytes> Fingerprint(const PreparedDocument& document,
                                                const Slice& checksum) {
  std::array<char, kFingerprintBytes> fingerprint{};
  if (document.is_keyed || !document.hashed_attributes.empty()) {
    std::string hashed = checksum.ToString();
    AppendNumber(&hashed, document.ttl_s);
    Append(&hashed, document.hashed_attributes);
    std::copy_n(Blake2b(hashed, kFingerprintBytes).begin(), kFingerprintBytes, fingerprint.begin());
  }
  return fingerprint;
}

// Returns when a new document expires, like `_expiry_time_ms` in docservice/creation.py.
uint64_t ExpiryTimeMs(const PreparedDocument& document, uint64_t now_ms) {
  const uint64_t end_of_ttl_ms = document.ttl_s == 0 ? kNeverMs : now_ms + 1000 * document.ttl_s;
  if (document.expires_at_ms == kNeverMs) return end_of_ttl_ms;
  const uint64_t requested_ms = std::max(document.expires_at_ms, now_ms + 1);
  return document.ttl_s == 0 ? requested_ms : std::min(requested_ms, end_of_ttl_ms);
}

PyObject* Invalid(const char* problem) {
  PyErr_SetString(PyExc_ValueError, problem);
  return nullptr;
}

}  // namespace

PyObject* IdOfKeyInPython(PyObject*, PyObject* const* arguments, Py_ssize_t count) {
  Slice cluster_id;
  Text tenant, key;
  if (!Unpack(arguments, count, &cluster_id, &tenant, &key)) return nullptr;
  if (cluster_id.size() > 64) return Invalid("a cluster id has at most 64 bytes");
  return ToBytes(SliceOf(IdOfKey(cluster_id, tenant.utf8, key.utf8)));
}

PyObject* NewDocuments(PyObject*, PyObject* const* arguments, Py_ssize_t count) {
  PyObject *create_type, *wanted;
  uint64_t now_ms, partition, partitions;
  Slice random, cluster_id;
  Text tenant;
  DocumentId mask;
  if (!Unpack(arguments, count, &create_type, &wanted, &now_ms, &random, &partition, &partitions,
              &cluster_id, &tenant, &mask)) {
    return nullptr;
  }
  if (!PyList_Check(wanted) || cluster_id.size() > 64 || partition >= partitions ||
      partitions > 1U << kTailBits) {
    return Invalid("expected a list of documents, a cluster id and one of its partitions");
  }
  const Reference flat(PyList_New(0)), made(PyList_New(0));
  for (Py_ssize_t at = 0; flat && made && at < PyList_Size(wanted); at++) {
    PreparedDocument document;
    if (!ToPreparedDocument(PyList_GetItem(wanted, at), &document)) return nullptr;
    if (document.content.size() > kContentBytesMax ||
        document.attributes.size() > kAttributesBytesMax) {
      return Invalid("the content or the attributes are too large for a record");
    }
    DocumentId id;
    if (document.is_keyed) {
      id = IdOfKey(cluster_id, tenant.utf8, document.key.utf8);
    } else {
      if (random.size() < kRandomBytes) return Invalid("too few random bytes for the ids");
      id = IdInPartition(now_ms, random, static_cast<unsigned>(partition),
                         static_cast<unsigned>(partitions));
      random.remove_prefix(kRandomBytes);
    }
    const DocumentId stored_id = Masked(id, mask);
    const auto digest = Sha256(document.content);
    const Slice checksum(digest.data(), digest.size());
    const auto fingerprint = Fingerprint(document, checksum);
    const Create create{now_ms,
                        ExpiryTimeMs(document, now_ms),
                        checksum,
                        Slice(fingerprint.data(), fingerprint.size()),
                        document.attributes,
                        document.content};
    const Reference created =
        NewCreate(create_type, create, document.held_content, document.held_attributes);
    if (created == nullptr || !AddTo(flat, ToBytes(SliceOf(stored_id))) ||
        !AddTo(flat, ToBytes(EncodeCreate(SliceOf(stored_id), create))) ||
        !AddTo(made, TupleOf(Reference(ToBytes(SliceOf(id))), created))) {
      return nullptr;
    }
  }
  return TupleOf(flat, made);
}

}  // namespace stele
