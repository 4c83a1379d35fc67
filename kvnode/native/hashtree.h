// Updates the leaves of the Merkle trees, like kvnode/replica/hashtree.py.

#ifndef STELE_NATIVE_HASHTREE_H_
#define STELE_NATIVE_HASHTREE_H_

#include "python.h"

namespace stele {

// Returns the digest of a record, from its id and its header.
uint64_t DigestOf(const leveldb::Slice& row);

// add_leaves(rows, leaves, roots, changed) -> total
PyObject* AddLeaves(PyObject* module, PyObject* const* arguments, Py_ssize_t count);

}  // namespace stele

#endif  // STELE_NATIVE_HASHTREE_H_
