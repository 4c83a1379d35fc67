#include "hashtree.h"

#include <cstdint>

#include "blake2b.h"
#include "bytes.h"
#include "keys.h"

namespace stele {
namespace {

using leveldb::Slice;

// The longest row: an id, and the header of a record.
constexpr size_t kRowBytesMax = 128;

// A writable view of a Python array of 64-bit numbers.
class Numbers {
 public:
  ~Numbers() {
    if (is_held_) PyBuffer_Release(&buffer_);
  }

  // Returns false after it has set an error.
  bool Hold(PyObject* array) {
    is_held_ = PyObject_GetBuffer(array, &buffer_, PyBUF_WRITABLE) == 0;
    return is_held_;
  }

  size_t size() const { return static_cast<size_t>(buffer_.len) / sizeof(uint64_t); }
  uint64_t& operator[](size_t at) { return static_cast<uint64_t*>(buffer_.buf)[at]; }

 private:
  Py_buffer buffer_;
  bool is_held_ = false;
};

}  // namespace

uint64_t DigestOf(const Slice& row) {
  constexpr size_t kDigestBytes = 8;
  const auto digest = Blake2b(row, kDigestBytes);
  return Fields(Slice(digest.data(), kDigestBytes)).TakeNumber<uint64_t>();
}

PyObject* AddLeaves(PyObject*, PyObject* const* arguments, Py_ssize_t count) {
  Numbers leaves, roots;
  if (count != 4 || PyList_Check(arguments[0]) == 0 || PyDict_Check(arguments[3]) == 0) {
    PyErr_SetString(PyExc_TypeError, "add_leaves takes a list, two arrays and a dictionary");
    return nullptr;
  }
  if (!leaves.Hold(arguments[1]) || !roots.Hold(arguments[2])) return nullptr;
  if (leaves.size() != 65'536 || roots.size() == 0 || leaves.size() % roots.size() != 0) {
    PyErr_SetString(PyExc_ValueError, "expected 65,536 leaves, divided evenly among the roots");
    return nullptr;
  }
  const size_t width = leaves.size() / roots.size();
  uint64_t total = 0;
  for (Py_ssize_t at = 0; at < PyList_Size(arguments[0]); at++) {
    Slice row;
    if (!ToSlice(PyList_GetItem(arguments[0], at), &row)) return nullptr;
    if (row.size() < std::tuple_size_v<DocumentId> || row.size() > kRowBytesMax) {
      PyErr_SetString(PyExc_ValueError, "a row must be an id followed by a record header");
      return nullptr;
    }
    const uint64_t digest = DigestOf(row);
    const unsigned tail = TailOf(row);
    total ^= digest;
    leaves[tail] ^= digest;
    roots[tail / width] ^= digest;
    const Reference number(PyLong_FromSize_t(tail));
    if (number == nullptr || PyDict_SetItem(arguments[3], number.get(), Py_None) != 0) {
      return nullptr;
    }
  }
  return PyLong_FromUnsignedLongLong(total);
}

}  // namespace stele
