// A module that uses the macros whose meaning depends on the version of Python's headers.

#include "../../kvnode/native/python.h"

namespace {

PyObject* None(PyObject*, PyObject*) { Py_RETURN_NONE; }
PyObject* True(PyObject*, PyObject*) { Py_RETURN_TRUE; }
PyObject* False(PyObject*, PyObject*) { Py_RETURN_FALSE; }
PyObject* NotImplemented(PyObject*, PyObject*) { Py_RETURN_NOTIMPLEMENTED; }

// formats(function, data) -> (data, function(data), data.count(data)), all through "#" formats.
PyObject* Formats(PyObject*, PyObject* arguments) {
  static const char* names[] = {"", "", nullptr};
  PyObject *function, *bytes;
  const char* data;
  Py_ssize_t size;
  if (!PyArg_ParseTuple(arguments, "Oy#", &function, &data, &size) ||
      !PyArg_ParseTupleAndKeywords(arguments, nullptr, "Oy#", const_cast<char**>(names), &function,
                                   &data, &size) ||
      !PyArg_Parse(bytes = PyTuple_GetItem(arguments, 1), "y#", &data, &size)) {
    return nullptr;
  }
  return Py_BuildValue("y#NN", data, size, PyObject_CallFunction(function, "y#", data, size),
                       PyObject_CallMethod(bytes, "count", "y#", data, size));
}

PyMethodDef functions[] = {stele::Method<None>("none", METH_NOARGS),
                           stele::Method<True>("true", METH_NOARGS),
                           stele::Method<False>("false", METH_NOARGS),
                           stele::Method<NotImplemented>("not_implemented", METH_NOARGS),
                           stele::Method<Formats>("formats", METH_VARARGS),
                           {}};
PyModuleDef definition = {
    PyModuleDef_HEAD_INIT, "probe", nullptr, -1, functions, nullptr, nullptr, nullptr, nullptr};

}  // namespace

PyMODINIT_FUNC PyInit_probe() { return PyModule_Create(&definition); }
