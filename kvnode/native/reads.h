// Reads a live document from this node's own database. The caller then checks
// `LocalReplica.can_read_locally` in kvnode/store.py to decide whether the result may be used.

#ifndef STELE_NATIVE_READS_H_
#define STELE_NATIVE_READS_H_

#include "python.h"

namespace stele {

// read_live(create_type, region, kept_ms, partitions, database, tenant, now_ms, (id, noted,
// received))
//     -> (partition, create, noted) | None
//
// The new `noted` is the session's state after the read. Returns None unless the record is small
// and intact, neither deleted nor expired, and consistent with the session.
PyObject* ReadLive(PyObject* module, PyObject* const* arguments, Py_ssize_t count);

// Adds the class ReadResponder to a module: see docservice/http/localreads.py. Returns false after
// it has set an error.
bool AddReadResponder(PyObject* module);

}  // namespace stele

#endif  // STELE_NATIVE_READS_H_
