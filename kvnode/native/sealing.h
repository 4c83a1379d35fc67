// Seals and opens values. kvnode/storage/sealing/values.py defines their format, pages.py beside
// it where their keys are, and node_keys.py how those are wrapped.

#ifndef STELE_NATIVE_SEALING_H_
#define STELE_NATIVE_SEALING_H_

#include <array>
#include <mutex>
#include <string>
#include <vector>

#include "gcm.h"
#include "python.h"

namespace stele {

// How much longer a sealed value is than its plaintext.
constexpr size_t kSealingBytes = 33;

// Returns whether the value of a row that can have content is sealed.
bool IsSealed(const leveldb::Slice& stored);

// The descriptors of both copies of a database's keys, or -1 before sealing has started.
using KeyFiles = std::array<int, 2>;

// The node keys that may wrap a slot, the likeliest one first. Any thread may call the methods.
class NodeKeys {
 public:
  NodeKeys() { Replace(std::string(Unwrapper::kKeyBytes, 0)); }

  // Takes the wrapping keys, joined.
  void Replace(leveldb::Slice wrapping_keys);

  // Unwraps a slot with one of the keys. Returns false if there are not that many.
  bool Unwrap(size_t index, const Secret& slot, Secret* secret);

 private:
  std::mutex mutex_;
  std::vector<Unwrapper> unwrappers_;
};

// Returns false unless one of the copies has a key that opens this row. No key is cached, so a
// destroyed key opens nothing.
bool Unseal(const KeyFiles& files, NodeKeys* node_keys, const leveldb::Slice& key,
            const leveldb::Slice& sealed, std::string* plaintext);

// reference_to(slot, secret) -> bytes
PyObject* ReferenceTo(PyObject* module, PyObject* const* arguments, Py_ssize_t count);

// seal(key, value, (reference, secret)) -> bytes
PyObject* SealValue(PyObject* module, PyObject* const* arguments, Py_ssize_t count);

}  // namespace stele

#endif  // STELE_NATIVE_SEALING_H_
