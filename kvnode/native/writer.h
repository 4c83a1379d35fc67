// The thread that writes batches to LevelDB. It is not a Python thread, because that would wait for
// the GIL before and after each write, and a busy event loop releases the GIL only every five
// milliseconds.

#ifndef STELE_NATIVE_WRITER_H_
#define STELE_NATIVE_WRITER_H_

#include "python.h"

namespace stele {

// Adds the class Writer to a module. Returns false after it has set an error.
bool AddWriter(PyObject* module);

}  // namespace stele

#endif  // STELE_NATIVE_WRITER_H_
