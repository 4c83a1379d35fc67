#include "sealing.h"

#include <unistd.h>

#include "arguments.h"
#include "blake2b.h"
#include "gcm.h"

namespace stele {
namespace {

using leveldb::Slice;

constexpr std::string_view kMagic = "\xff\xff\xff\xff\xff";
constexpr size_t kNameBytes = 8, kReferenceBytes = sizeof(uint32_t) + kNameBytes;
constexpr size_t kHeadBytes = kMagic.size() + kReferenceBytes;
constexpr uint64_t kPageBytes = 4096, kKeysPerPage = 254;
static_assert(kSealingBytes == kHeadBytes + kTagBytes);

// Returns the data that a value's tag also covers: its head, and the key of its row.
std::string AssociatedData(const char* sealed, const Slice& key) {
  std::string associated;
  associated.reserve(kHeadBytes + key.size());
  associated.append(sealed, kHeadBytes).append(key.data(), key.size());
  return associated;
}

}  // namespace

bool IsSealed(const Slice& stored) {
  return stored.size() >= kSealingBytes && stored.starts_with({kMagic.data(), kMagic.size()});
}

void NodeKeys::Replace(Slice wrapping_keys) {
  std::vector<Unwrapper> unwrappers;
  while (wrapping_keys.size() >= Unwrapper::kKeyBytes) {
    unwrappers.emplace_back(wrapping_keys.data());
    wrapping_keys.remove_prefix(Unwrapper::kKeyBytes);
  }
  const std::lock_guard<std::mutex> lock(mutex_);
  unwrappers_.swap(unwrappers);
}

bool NodeKeys::Unwrap(size_t index, const Secret& slot, Secret* secret) {
  const std::lock_guard<std::mutex> lock(mutex_);
  if (index >= unwrappers_.size()) return false;
  *secret = unwrappers_[index].Unwrap(slot);
  return true;
}

bool Unseal(const KeyFiles& files, NodeKeys* node_keys, const Slice& key, const Slice& sealed,
            std::string* plaintext) {
  if (!IsSealed(sealed)) return false;
  const uint64_t slot = NumberAt<uint32_t>(sealed.data() + kMagic.size());
  const uint64_t offset = slot / kKeysPerPage * kPageBytes + slot % kKeysPerPage * sizeof(Secret);
  const std::string associated = AssociatedData(sealed.data(), key);
  const Slice encrypted(sealed.data() + kHeadBytes, sealed.size() - kHeadBytes);
  plaintext->resize(sealed.size() - kSealingBytes);
  return std::any_of(files.begin(), files.end(), [&](int descriptor) {
    Secret stored, secret;
    if (pread(descriptor, stored.data(), sizeof stored, static_cast<off_t>(offset)) !=
        sizeof stored) {
      return false;
    }
    // Reading the page's trailer would cost every read a second system call.
    for (size_t index = 0; node_keys->Unwrap(index, stored, &secret); index++) {
      if (Decrypt(secret, associated, encrypted, plaintext->data())) return true;
    }
    return false;
  });
}

PyObject* ReferenceTo(PyObject*, PyObject* const* arguments, Py_ssize_t count) {
  uint64_t slot;
  Slice secret;
  if (!Unpack(arguments, count, &slot, &secret)) return nullptr;
  if (slot > UINT32_MAX) {
    PyErr_SetString(PyExc_ValueError, "a slot has 32 bits");
    return nullptr;
  }
  std::string reference;
  AppendNumber(&reference, static_cast<uint32_t>(slot));
  return ToBytes(reference.append(Blake2b(secret, kNameBytes).data(), kNameBytes));
}

PyObject* SealValue(PyObject*, PyObject* const* arguments, Py_ssize_t count) {
  Slice key, value, reference, secret_bytes;
  PyObject* spare;
  Secret secret;
  if (!Unpack(arguments, count, &key, &value, &spare) ||
      !UnpackTuple(spare, &reference, &secret_bytes)) {
    return nullptr;
  }
  if (reference.size() != kReferenceBytes || secret_bytes.size() != secret.size()) {
    PyErr_SetString(PyExc_ValueError, "a reference has 12 bytes, and a key has 16");
    return nullptr;
  }
  std::copy_n(secret_bytes.data(), secret.size(), secret.begin());
  Reference sealed(
      PyBytes_FromStringAndSize(nullptr, static_cast<Py_ssize_t>(value.size() + kSealingBytes)));
  if (sealed == nullptr) return nullptr;
  char* const head = PyBytes_AsString(sealed.get());
  std::copy_n(reference.data(), reference.size(), std::copy(kMagic.begin(), kMagic.end(), head));
  Encrypt(secret, AssociatedData(head, key), value, head + kHeadBytes);
  return sealed.release();
}

}  // namespace stele
