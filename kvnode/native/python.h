// Helpers for Python's C API. The core uses the stable ABI of 3.14, so that one build works on all
// later versions.

#ifndef STELE_NATIVE_PYTHON_H_
#define STELE_NATIVE_PYTHON_H_

#include <Python.h>
#include <leveldb/slice.h>

#include <algorithm>
#include <exception>
#include <memory>
#include <new>
#include <string_view>
#include <utility>

#include "keys.h"

namespace stele {

// Releases the GIL for its lifetime, so that other threads run while this one waits for the disk. A
// daemon thread must not be in such a scope when the interpreter exits, or the process aborts.
class ReleasedGil {
 public:
  ReleasedGil() : state_(PyEval_SaveThread()) {}
  ~ReleasedGil() { PyEval_RestoreThread(state_); }
  ReleasedGil(const ReleasedGil&) = delete;
  ReleasedGil& operator=(const ReleasedGil&) = delete;

 private:
  PyThreadState* const state_;
};

// A Python object that holds a C++ value.
template <typename Value>
struct Object {
  PyObject_HEAD Value value;

  static Value& Of(PyObject* self) { return reinterpret_cast<Object*>(self)->value; }

  template <typename... Arguments>
  static PyObject* New(PyTypeObject* type, Arguments&&... arguments) {
    auto allocate = reinterpret_cast<allocfunc>(PyType_GetSlot(type, Py_tp_alloc));
    PyObject* self = allocate(type, 0);
    if (self != nullptr) new (&Of(self)) Value{std::forward<Arguments>(arguments)...};
    return self;
  }

  static void Delete(PyObject* self) {
    PyTypeObject* type = Py_TYPE(self);
    Of(self).~Value();
    reinterpret_cast<freefunc>(PyType_GetSlot(type, Py_tp_free))(self);
    Py_DECREF(type);
  }
};

struct Decref {
  void operator()(PyObject* object) const { Py_DECREF(object); }
};

// An owned reference, which is released when it goes out of scope.
using Reference = std::unique_ptr<PyObject, Decref>;

// Appends an object to a list, and steals the reference. Returns false if an error is set, which
// includes a null object.
inline bool AddTo(const Reference& list, PyObject* object) {
  const Reference added(object);
  return added != nullptr && PyList_Append(list.get(), object) == 0;
}

// Reads an argument that must be bytes. Returns false after it has set an error.
inline bool ToSlice(PyObject* bytes, leveldb::Slice* slice) {
  char* data;
  Py_ssize_t size;
  if (PyBytes_AsStringAndSize(bytes, &data, &size) < 0) return false;
  *slice = leveldb::Slice(data, static_cast<size_t>(size));
  return true;
}

// Reads an argument that must be the 16 bytes of an id. Returns false after it has set an error.
inline bool ToId(PyObject* bytes, DocumentId* id) {
  leveldb::Slice slice;
  if (!ToSlice(bytes, &slice)) return false;
  if (slice.size() != id->size()) {
    PyErr_SetString(PyExc_ValueError, "an id has 16 bytes");
    return false;
  }
  std::copy_n(slice.data(), id->size(), id->begin());
  return true;
}

// Reads an argument that must be a str, as UTF-8. Returns false after it has set an error.
inline bool ToText(PyObject* text, leveldb::Slice* slice) {
  Py_ssize_t size;
  const char* const data = PyUnicode_AsUTF8AndSize(text, &size);
  if (data != nullptr) *slice = leveldb::Slice(data, static_cast<size_t>(size));
  return data != nullptr;
}

// The functions above as converters for the "O&" format of PyArg_ParseTuple.
template <typename Value, bool (*kRead)(PyObject*, Value*)>
int Argument(PyObject* object, void* value) {
  return kRead(object, static_cast<Value*>(value));
}
constexpr auto SliceArgument = Argument<leveldb::Slice, ToSlice>;
constexpr auto TextArgument = Argument<leveldb::Slice, ToText>;
constexpr auto IdArgument = Argument<DocumentId, ToId>;

inline PyObject* ToBytes(const leveldb::Slice& slice) {
  return PyBytes_FromStringAndSize(slice.data(), static_cast<Py_ssize_t>(slice.size()));
}

// Returns a tuple of two bytes objects.
inline PyObject* ToPair(const leveldb::Slice& first, const leveldb::Slice& second) {
  return Py_BuildValue("y#y#", first.data(), static_cast<Py_ssize_t>(first.size()), second.data(),
                       static_cast<Py_ssize_t>(second.size()));
}

// Wraps a function for Python. C++ exceptions, such as a failure to allocate memory or to start a
// thread, become Python exceptions.
template <auto kFunction>
struct Callable;

template <typename... Arguments, PyObject* (*kFunction)(Arguments...)>
struct Callable<kFunction> {
  static PyObject* Call(Arguments... arguments) {
    try {
      return kFunction(arguments...);
    } catch (const std::bad_alloc&) {
      return PyErr_NoMemory();
    } catch (const std::exception& error) {
      PyErr_SetString(PyExc_RuntimeError, error.what());
      return nullptr;
    }
  }
};

template <auto kFunction>
PyMethodDef Method(const char* name, int flags) {
  const auto call = reinterpret_cast<void (*)()>(Callable<kFunction>::Call);
  return {name, reinterpret_cast<PyCFunction>(call), flags, nullptr};
}

// Creates a class whose instances hold a Value, and adds it to a module. If `open` is null, Python
// code can't instantiate it. Returns null after it has set an error.
template <typename Value>
PyTypeObject* AddType(PyObject* module, const char* name, PyMethodDef* methods,
                      PyGetSetDef* attributes, newfunc open) {
  static PyGetSetDef none[] = {{}};
  PyType_Slot slots[] = {
      {Py_tp_dealloc, reinterpret_cast<void*>(Object<Value>::Delete)},
      {Py_tp_methods, methods},
      {Py_tp_getset, attributes != nullptr ? attributes : none},
      {open != nullptr ? Py_tp_new : 0, reinterpret_cast<void*>(open)},
      {0, nullptr},
  };
  const auto flags = static_cast<unsigned>(
      Py_TPFLAGS_DEFAULT | (open != nullptr ? 0 : Py_TPFLAGS_DISALLOW_INSTANTIATION));
  PyType_Spec spec = {name, sizeof(Object<Value>), 0, flags, slots};
  auto* type = reinterpret_cast<PyTypeObject*>(PyType_FromSpec(&spec));
  return type != nullptr && PyModule_AddType(module, type) == 0 ? type : nullptr;
}

// Builds a str from UTF-8 that came from a client. Invalid bytes become lone surrogates. Returns
// null after it has set an error.
inline Reference ToString(std::string_view text) {
  const auto size = static_cast<Py_ssize_t>(text.size());
  return Reference(PyUnicode_DecodeUTF8(text.data(), size, "surrogateescape"));
}

}  // namespace stele

#endif  // STELE_NATIVE_PYTHON_H_
