// The Python module kvnode.native.core.

#include <string>

#include "creates.h"
#include "database.h"
#include "documents.h"
#include "hashtree.h"
#include "presence.h"
#include "python.h"
#include "reads.h"
#include "records.h"
#include "representation.h"
#include "writer.h"

namespace stele {
namespace {

// Raise it, here and in __init__.py, when Python has to call the core in another way.
constexpr int kInterface = 9;

// strings_in(json) -> int
PyObject* StringsIn(PyObject*, PyObject* json) {
  leveldb::Slice bytes;
  if (!ToSlice(json, &bytes)) return nullptr;
  return PyLong_FromSize_t(CountStrings({bytes.data(), bytes.size()}));
}

PyMethodDef functions[] = {Method<AddLeaves>("add_leaves", METH_FASTCALL),
                           Method<MergePlain>("merge_plain", METH_VARARGS),
                           Method<NewDocuments>("new_documents", METH_VARARGS),
                           Method<ShownDocument>("shown_document", METH_VARARGS),
                           Method<StringsIn>("strings_in", METH_O),
                           {}};
PyModuleDef definition = {
    PyModuleDef_HEAD_INIT, "core", nullptr, -1, functions, nullptr, nullptr, nullptr, nullptr};

}  // namespace

PyMODINIT_FUNC PyInit_core() {
  PyObject* module = PyModule_Create(&definition);
  const std::string version =
      std::to_string(leveldb::kMajorVersion) + "." + std::to_string(leveldb::kMinorVersion);
  if (module != nullptr &&
      (!AddDatabase(module) || !AddReads(module) || !AddCreates(module) || !AddPresence(module) ||
       !AddWriter(module) || PyModule_AddIntConstant(module, "INTERFACE", kInterface) < 0 ||
       PyModule_AddStringConstant(module, "__leveldb_version__", version.c_str()) < 0)) {
    Py_DECREF(module);
    return nullptr;
  }
  return module;
}

}  // namespace stele
