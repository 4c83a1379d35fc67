// Finds the route of the two most common request targets. The Python counterpart is
// `split_target` in docservice/http/application.py.

#ifndef STELE_NATIVE_ROUTES_H_
#define STELE_NATIVE_ROUTES_H_

#include "python.h"

namespace stele {

// split_document_target(documents_route, by_id_route, target) -> (route, path, query) | None
//
// Returns None unless the path is /documents, or /documents/ and one segment as long as an id.
PyObject* SplitDocumentTarget(PyObject* module, PyObject* const* arguments, Py_ssize_t count);

}  // namespace stele

#endif  // STELE_NATIVE_ROUTES_H_
