// The slowest steps of docservice/operations/tickets.py: base 62, and the cipher of a secret.

#ifndef STELE_NATIVE_TICKETS_H_
#define STELE_NATIVE_TICKETS_H_

#include "python.h"

namespace stele {

// to_base62(raw) -> str
//
// Converts a big-endian number. Neither conversion returns leading zeros.
PyObject* ToBase62(PyObject* module, PyObject* raw);

// from_base62(digits) -> bytes
//
// The time is quadratic, so the caller must limit the length.
PyObject* FromBase62(PyObject* module, PyObject* digits);

// encrypt_secret(key, plaintext, associated) -> bytes
PyObject* EncryptSecret(PyObject* module, PyObject* const* arguments, Py_ssize_t count);

// decrypt_secret(key, ciphertext, associated) -> bytes | None
//
// Returns None if the tag does not match.
PyObject* DecryptSecret(PyObject* module, PyObject* const* arguments, Py_ssize_t count);

}  // namespace stele

#endif  // STELE_NATIVE_TICKETS_H_
