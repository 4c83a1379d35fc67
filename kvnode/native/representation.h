// Encodes documents as JSON. docservice/http/bodies.py has the same functions in Python.

#ifndef STELE_NATIVE_REPRESENTATION_H_
#define STELE_NATIVE_REPRESENTATION_H_

#include <string>

#include "codec.h"
#include "keys.h"
#include "python.h"

namespace stele {

// Appends an id in its canonical form.
void AppendId(std::string* to, const DocumentId& id);

// These append a document as JSON, with and without its content. They return false if the content
// is not UTF-8, or a time is after the year 9999.
bool AppendDocument(std::string* to, const DocumentId& id, const Create& create);
bool AppendCreated(std::string* to, const DocumentId& id, const Create& create);

// Each of these takes (id, create) and returns bytes. It raises ValueError if the content is not
// UTF-8 or a time is after the year 9999, as Python does.

// A document with its content.
PyObject* DocumentJson(PyObject* module, PyObject* const* arguments, Py_ssize_t count);
// The result of a create in a bulk request.
PyObject* CreateResultJson(PyObject* module, PyObject* const* arguments, Py_ssize_t count);

// strings_in(json) -> int
//
// Counts the strings in valid JSON, including the names of members.
PyObject* StringsIn(PyObject* module, PyObject* json);

}  // namespace stele

#endif  // STELE_NATIVE_REPRESENTATION_H_
