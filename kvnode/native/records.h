// Merges the ordinary records of a batch in one call; see kvnode/replica/records.py.

#ifndef STELE_NATIVE_RECORDS_H_
#define STELE_NATIVE_RECORDS_H_

#include "python.h"

namespace stele {

// merge_plain(pairs, partitions, is_open, created_after_ms, id_filter, is_sound, latest, bucket_ms,
//             first_bucket, first_kept, index_subjects=None)
//     -> (others, changes, rows, deleted, expiring, obsolete_keys, erased)
//
// `others` are the positions of the records that are left to Python, and `changes` is what has to
// be stored, by its key. MerkleForest gets `rows` by add_or_remove_non_expiring_records, and each
// of `deleted` by xor_into_bucket_digest. `expiring` has (partition, bucket, digest, count) for new
// and deleted documents with a TTL. `obsolete_keys` must be deleted, and `erased` has (id, new
// record, expiry time, deletion time) for each document whose content was dropped.
//
// `index_subjects(id, stored record or None, record)` is the last step before a document that may
// have subjects is stored or erased. If it is None or returns false, the record is left to Python.
PyObject* MergePlain(PyObject* module, PyObject* arguments);

// are_first_documents(pairs) -> bool
//
// Returns whether every record is small, intact and of generation 0, and has no tombstone.
PyObject* AreFirstDocuments(PyObject* module, PyObject* pairs);

// is_small_and_valid(id, record) -> bool
//
// Returns whether a record is intact, and is either a small live document or only a tombstone.
PyObject* IsSmallAndValid(PyObject* module, PyObject* const* arguments, Py_ssize_t count);

}  // namespace stele

#endif  // STELE_NATIVE_RECORDS_H_
