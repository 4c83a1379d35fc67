// Converts the arguments of functions that run for every request. PyArg_ParseTuple would take as
// long as some of these functions do.

#ifndef STELE_NATIVE_ARGUMENTS_H_
#define STELE_NATIVE_ARGUMENTS_H_

#include <cstdint>

#include "codec.h"
#include "python.h"

namespace stele {

// A str argument, as UTF-8.
struct Text {
  leveldb::Slice utf8;
};

// A kvnode.model.record.Create argument, without its fingerprint and attributes. The references
// keep the slices valid.
struct CreateArgument {
  Create create;
  Reference content, checksum;
};

// Each Convert returns false after it has set a Python error.

inline bool Convert(PyObject* object, PyObject** to) {
  *to = object;
  return true;
}

inline bool Convert(PyObject* object, leveldb::Slice* to) { return ToSlice(object, to); }
inline bool Convert(PyObject* object, DocumentId* to) { return ToId(object, to); }
inline bool Convert(PyObject* object, Text* to) { return ToText(object, &to->utf8); }

inline bool Convert(PyObject* object, uint64_t* to) {
  *to = PyLong_AsUnsignedLongLong(object);
  return *to != UINT64_MAX || PyErr_Occurred() == nullptr;
}

// The name of a Python attribute. Instances are static, so each name is interned once.
class Attribute {
 public:
  explicit Attribute(const char* name) : name_(PyUnicode_InternFromString(name)) {
    if (name_ == nullptr) throw std::bad_alloc();
  }

  // Returns null after it has set an error.
  Reference Of(PyObject* object) const { return Reference(PyObject_GetAttr(object, name_)); }

  // `held` keeps the attribute alive while `to` points into it.
  template <typename Value>
  bool Read(PyObject* object, Reference* held, Value* to) const {
    *held = Of(object);
    return *held != nullptr && Convert(held->get(), to);
  }

 private:
  PyObject* const name_;
};

inline bool Convert(PyObject* object, CreateArgument* to) {
  static const Attribute kContent("content"), kChecksum("checksum"), kCreated("created_at_ms"),
      kExpires("expires_at_ms"), kGeneration("generation");
  Create& create = to->create;
  Reference number;
  if (!kContent.Read(object, &to->content, &create.content) ||
      !kChecksum.Read(object, &to->checksum, &create.checksum) ||
      !kCreated.Read(object, &number, &create.created_at_ms) ||
      !kExpires.Read(object, &number, &create.expires_at_ms) ||
      !kGeneration.Read(object, &number, &create.generation)) {
    return false;
  }
  if (create.checksum.size() == kChecksumBytes) return true;
  PyErr_SetString(PyExc_ValueError, "a checksum has 32 bytes");
  return false;
}

// Converts all arguments of a METH_FASTCALL function. Returns false after it has set an error.
template <typename... Values>
bool Unpack(PyObject* const* arguments, Py_ssize_t count, Values*... to) {
  constexpr auto kExpected = static_cast<Py_ssize_t>(sizeof...(to));
  if (count != kExpected) {
    PyErr_Format(PyExc_TypeError, "expected %zd arguments, got %zd", kExpected, count);
    return false;
  }
  return (Convert(*arguments++, to) && ...);
}

// Converts all items of a tuple. Returns false after it has set an error.
template <typename... Values>
bool UnpackTuple(PyObject* tuple, Values*... to) {
  if (!PyTuple_Check(tuple) || PyTuple_Size(tuple) != sizeof...(to)) {
    PyErr_Format(PyExc_TypeError, "expected a tuple of %zu items", sizeof...(to));
    return false;
  }
  Py_ssize_t at = 0;
  return (Convert(PyTuple_GetItem(tuple, at++), to) && ...);
}

// Builds a kvnode.model.record.Create, whose class is `type`. The content and the attributes are
// passed as objects, because a caller that has them saves a copy. Returns null after it has set an
// error.
inline Reference NewCreate(PyObject* type, const Create& create, const Reference& content,
                           const Reference& attributes) {
  const Reference checksum(ToBytes(create.checksum)), fingerprint(ToBytes(create.fingerprint)),
      created(PyLong_FromUnsignedLongLong(create.created_at_ms)),
      expires(PyLong_FromUnsignedLongLong(create.expires_at_ms)),
      generation(PyLong_FromUnsignedLongLong(create.generation));
  if (!content || !attributes || !checksum || !fingerprint || !created || !expires || !generation) {
    return nullptr;
  }
  return Reference(PyObject_CallFunctionObjArgs(type, content.get(), created.get(), expires.get(),
                                                checksum.get(), fingerprint.get(), attributes.get(),
                                                generation.get(), nullptr));
}

// Builds a tuple of references. Returns null if any is null, because an error is set then.
template <typename... References>
PyObject* TupleOf(const References&... items) {
  if ((!items || ...)) return nullptr;
  return PyTuple_Pack(sizeof...(items), items.get()...);
}

}  // namespace stele

#endif  // STELE_NATIVE_ARGUMENTS_H_
