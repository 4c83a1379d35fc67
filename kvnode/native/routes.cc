#include "routes.h"

#include <string_view>

#include "arguments.h"

namespace stele {
namespace {

using std::string_view;

constexpr string_view kDocumentsPath = "/documents", kDocumentPrefix = "/documents/";
constexpr size_t kIdCharacters = 36;

bool IsDocumentPath(string_view path) {
  return path.size() == kDocumentPrefix.size() + kIdCharacters &&
         path.substr(0, kDocumentPrefix.size()) == kDocumentPrefix &&
         path.find('/', kDocumentPrefix.size()) == string_view::npos;
}

}  // namespace

PyObject* SplitDocumentTarget(PyObject*, PyObject* const* arguments, Py_ssize_t count) {
  PyObject *documents_route, *by_id_route, *target;
  leveldb::Slice utf8;
  if (!Unpack(arguments, count, &documents_route, &by_id_route, &target) ||
      !ToText(target, &utf8)) {
    return nullptr;
  }
  const string_view text(utf8.data(), utf8.size()), path = text.substr(0, text.find('?'));
  const bool is_by_id = IsDocumentPath(path), has_query = path.size() < text.size();
  if (!is_by_id && path != kDocumentsPath) Py_RETURN_NONE;
  return TupleOf(Reference(Py_NewRef(is_by_id ? by_id_route : documents_route)),
                 has_query ? ToString(path) : Reference(Py_NewRef(target)),
                 ToString(text.substr(path.size() + has_query)));
}

}  // namespace stele
