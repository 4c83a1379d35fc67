#include "tickets.h"

#include <string>
#include <string_view>
#include <vector>

#include "arguments.h"
#include "gcm.h"

namespace stele {
namespace {

using leveldb::Slice;

constexpr std::string_view kDigits =
    "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

// Converts a big-endian number between two bases of at most 256. Each char is one digit's value.
template <uint64_t kFrom, uint64_t kTo>
std::string ChangeBase(const Slice& digits) {
  // A step takes three digits and a limb holds five, so their product fits in 64 bits.
  constexpr size_t kStepDigits = 3, kLimbDigits = 5;
  constexpr uint64_t kLimb = kTo * kTo * kTo * kTo * kTo;
  std::vector<uint64_t> limbs;
  limbs.reserve(digits.size());
  for (size_t at = 0; at < digits.size();) {
    uint64_t carry = 0, factor = 1;
    for (const size_t end = std::min(at + kStepDigits, digits.size()); at < end; at++) {
      carry = carry * kFrom + static_cast<uint8_t>(digits[at]);
      factor *= kFrom;
    }
    for (uint64_t& limb : limbs) {
      carry += limb * factor;
      limb = carry % kLimb;
      carry /= kLimb;
    }
    for (; carry != 0; carry /= kLimb) limbs.push_back(carry % kLimb);
  }
  std::string result(limbs.size() * kLimbDigits, 0);
  auto digit = result.rbegin();
  for (uint64_t limb : limbs) {
    for (size_t at = 0; at < kLimbDigits; at++, limb /= kTo)
      *digit++ = static_cast<char>(limb % kTo);
  }
  result.erase(0, result.find_first_not_of('\0'));
  return result;
}

// Converts the arguments of both directions of the cipher. Returns false after it has set an error.
bool UnpackMessage(PyObject* const* arguments, Py_ssize_t count, ContentKey* key, Slice* message,
                   Slice* associated) {
  Slice key_bytes;
  if (!Unpack(arguments, count, &key_bytes, message, associated)) return false;
  if (key_bytes.size() != key->size()) {
    PyErr_SetString(PyExc_ValueError, "the key of a secret has 32 bytes");
    return false;
  }
  std::copy_n(key_bytes.data(), key->size(), key->begin());
  return true;
}

Reference NewBytes(size_t size) {
  return Reference(PyBytes_FromStringAndSize(nullptr, static_cast<Py_ssize_t>(size)));
}

}  // namespace

PyObject* ToBase62(PyObject*, PyObject* raw) {
  Slice bytes;
  if (!ToSlice(raw, &bytes)) return nullptr;
  std::string text = ChangeBase<256, kDigits.size()>(bytes);
  for (char& digit : text) digit = kDigits[static_cast<uint8_t>(digit)];
  return ToString(text).release();
}

PyObject* FromBase62(PyObject*, PyObject* digits) {
  Slice text;
  if (!ToText(digits, &text)) return nullptr;
  std::string values = text.ToString();
  for (char& digit : values) {
    const size_t value = kDigits.find(digit);
    if (value == std::string_view::npos) {
      PyErr_SetString(PyExc_ValueError, "base 62 has only ASCII letters and digits");
      return nullptr;
    }
    digit = static_cast<char>(value);
  }
  return ToBytes(ChangeBase<kDigits.size(), 256>(values));
}

PyObject* EncryptSecret(PyObject*, PyObject* const* arguments, Py_ssize_t count) {
  ContentKey key;
  Slice plaintext, associated;
  if (!UnpackMessage(arguments, count, &key, &plaintext, &associated)) return nullptr;
  Reference encrypted = NewBytes(plaintext.size() + kTagBytes);
  if (encrypted != nullptr) Encrypt(key, associated, plaintext, PyBytes_AsString(encrypted.get()));
  return encrypted.release();
}

PyObject* DecryptSecret(PyObject*, PyObject* const* arguments, Py_ssize_t count) {
  ContentKey key;
  Slice encrypted, associated;
  if (!UnpackMessage(arguments, count, &key, &encrypted, &associated)) return nullptr;
  if (encrypted.size() < kTagBytes) Py_RETURN_NONE;
  Reference plaintext = NewBytes(encrypted.size() - kTagBytes);
  if (plaintext == nullptr) return nullptr;
  if (!Decrypt(key, associated, encrypted, PyBytes_AsString(plaintext.get()))) Py_RETURN_NONE;
  return plaintext.release();
}

}  // namespace stele
