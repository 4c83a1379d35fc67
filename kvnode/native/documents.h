// Builds the ids and the records of new documents, like docservice/creation.py.

#ifndef STELE_NATIVE_DOCUMENTS_H_
#define STELE_NATIVE_DOCUMENTS_H_

#include "python.h"

namespace stele {

// new_documents(create_type, wanted, now_ms, random, partition, partitions, cluster_id, tenant,
//               mask) -> ([stored id, record, stored id, record, ...], [(id, create), ...])
PyObject* NewDocuments(PyObject* module, PyObject* const* arguments, Py_ssize_t count);

// id_of_key(cluster_id, tenant, key) -> id
PyObject* IdOfKeyInPython(PyObject* module, PyObject* const* arguments, Py_ssize_t count);

}  // namespace stele

#endif  // STELE_NATIVE_DOCUMENTS_H_
