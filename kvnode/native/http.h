// Parses the head of an HTTP/1.x request, for any method and target. See
// docservice/http/server/parser.py, which sets the limits and owns the connection's state.
//
// This parser rejects nothing. It declines a head that is incomplete, invalid or over a limit, and
// one with Transfer-Encoding or Expect. httptools then parses the same bytes and reports any error.
// For every head that it accepts, the result equals that of httptools (tests/native/test_http.py).
//
// Source: RFC 9112, sections 2 to 6 and 9.3; RFC 9110, section 5.

#ifndef STELE_NATIVE_HTTP_H_
#define STELE_NATIVE_HTTP_H_

#include "python.h"

namespace stele {

// Adds the class HeadParser to a module. Returns false after it has set an error.
bool AddHeadParser(PyObject* module);

}  // namespace stele

#endif  // STELE_NATIVE_HTTP_H_
