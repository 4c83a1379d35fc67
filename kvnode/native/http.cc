#include "http.h"

#include <array>
#include <cstring>
#include <string>
#include <string_view>
#include <vector>

#include "arguments.h"

namespace stele {
namespace {

using std::string_view;

constexpr string_view kMethods[] = {"GET", "POST", "DELETE", "HEAD", "PUT", "PATCH", "OPTIONS"};
constexpr string_view kVersions[] = {"1.0", "1.1"};
// With this limit, Content-Length fits into 64 bits.
constexpr size_t kLengthDigitsMax = 18;
// Limits of the tables below.
constexpr size_t kFieldsMax = 64, kNameBytesMax = 40;

// The lower-case form of each character that a field name may contain, and 0 for all others.
constexpr std::array<char, 256> kTokenCharacters = [] {
  std::array<char, 256> table{};
  for (const char character : string_view("!#$%&'*+-.^_`|~0123456789abcdefghijklmnopqrstuvwxyz")) {
    table[static_cast<uint8_t>(character)] = character;
    if (character >= 'a' && character <= 'z')
      table[static_cast<uint8_t>(character - 'a' + 'A')] = character;
  }
  return table;
}();

char LowerToken(char character) { return kTokenCharacters[static_cast<uint8_t>(character)]; }

bool EqualsLower(string_view text, string_view lower) {
  if (text.size() != lower.size()) return false;
  for (size_t at = 0; at < text.size(); at++) {
    if (LowerToken(text[at]) != lower[at]) return false;
  }
  return true;
}

string_view Trimmed(string_view text) {
  while (!text.empty() && (text.front() == ' ' || text.front() == '\t')) text.remove_prefix(1);
  while (!text.empty() && (text.back() == ' ' || text.back() == '\t')) text.remove_suffix(1);
  return text;
}

// Consumes input from the front. All bounds checks of the parser are in this class.
class Scanner {
 public:
  explicit Scanner(string_view input) : left_(input) {}

  string_view left() const { return left_; }

  bool Skip(string_view expected) {
    if (left_.substr(0, expected.size()) != expected) return false;
    left_.remove_prefix(expected.size());
    return true;
  }

  string_view TakeToken() {
    return TakeWhile(0, [](uint8_t character) { return kTokenCharacters[character] != 0; });
  }

  string_view TakeTarget() {
    return TakeWhile(0, [](uint8_t character) { return character > ' ' && character < 0x7F; });
  }

  // Takes everything up to the next control character other than a tab.
  string_view TakeValue() {
    // Tokens and cookies are long, so first skip eight bytes at a time. Subtracting n sets the high
    // bit of a byte that is less than n.
    constexpr uint64_t kEach = 0x0101010101010101;
    size_t checked = 0;
    for (uint64_t eight; checked + sizeof eight <= left_.size(); checked += sizeof eight) {
      std::memcpy(&eight, left_.data() + checked, sizeof eight);
      const uint64_t low = eight - kEach * ' ', deleted = (eight ^ kEach * 0x7F) - kEach;
      if ((low | deleted) & ~eight & kEach * 0x80) break;
    }
    return TakeWhile(checked, [](uint8_t character) {
      return (character >= ' ' && character != 0x7F) || character == '\t';
    });
  }

 private:
  template <typename Predicate>
  string_view TakeWhile(size_t size, Predicate matches) {
    while (size < left_.size() && matches(static_cast<uint8_t>(left_[size]))) size++;
    const string_view taken = left_.substr(0, size);
    left_.remove_prefix(size);
    return taken;
  }

  string_view left_;
};

// What a header field means for the message itself.
enum class Role { kNone, kHost, kLength, kConnection, kDeclined };

// A header field that the parser or the application reads.
struct Field {
  std::string name;
  Role role = Role::kNone;
  bool is_singleton = false;
  // The key in the request's headers, or null if the application does not read this field.
  Reference key;
};

struct Head {
  size_t method = 0, version = 0;
  string_view target, host = "";
  std::vector<std::pair<const Field*, string_view>> values;
  uint64_t length = 0;
  bool has_host = false, has_close = false, has_keep_alive = false;

  bool ShouldClose() const { return version == 0 ? !has_keep_alive : has_close; }
};

bool ParseLength(string_view value, uint64_t* length) {
  if (value.empty() || value.size() > kLengthDigitsMax) return false;
  for (const char digit : value) {
    if (digit < '0' || digit > '9') return false;
    *length = *length * 10 + static_cast<uint64_t>(digit - '0');
  }
  return true;
}

bool ParseConnection(string_view value, Head* head) {
  // llhttp versions differ in whether a tab separates options.
  if (value.find('\t') != string_view::npos) return false;
  while (!value.empty()) {
    const string_view item = value.substr(0, value.find(','));
    value.remove_prefix(std::min(value.size(), item.size() + 1));
    head->has_close |= EqualsLower(Trimmed(item), "close");
    head->has_keep_alive |= EqualsLower(Trimmed(item), "keep-alive");
  }
  return true;
}

// Returns the position of a text in a list, or the size of the list.
template <size_t kSize>
size_t IndexOf(const string_view (&list)[kSize], string_view text) {
  return static_cast<size_t>(std::find(list, list + kSize, text) - list);
}

struct Limits {
  uint64_t target_bytes, line_bytes, lines;
};

class HeadParser {
 public:
  // Returns false after it has set an error. `wanted` and `singletons` are tuples of names.
  bool Configure(PyObject* request_type, PyObject* wanted, PyObject* singletons, Limits limits);

  // Declines requests with an unknown field whose name starts with one of a tuple's lower-case
  // prefixes. Returns false after it has set an error.
  bool DeclinePrefixes(PyObject* prefixes);

  // Returns (request, surplus, missing), None, or null after it has set an error.
  PyObject* Parse(string_view data, size_t start);

 private:
  Field* Add(string_view name);
  const Field* Find(string_view name) const;
  bool HasDeclinedPrefix(string_view name) const;
  bool ParseRequestLine(Scanner* input, Head* head) const;
  bool ParseFields(Scanner* input, Head* head) const;
  static Reference HeadersOf(const Head& head);

  Limits limits_{};
  Reference request_type_;
  std::array<Reference, std::size(kMethods)> methods_;
  std::array<Reference, std::size(kVersions)> versions_;
  std::array<Field, kFieldsMax> fields_;
  size_t field_count_ = 0;
  // The fields by the length of their names, so that most unknown names cost no comparison.
  std::array<std::vector<Field*>, kNameBytesMax + 1> by_length_;
  std::vector<std::string> declined_prefixes_;
};

// Returns the field with this lower-case name, or null after it has set an error.
Field* HeadParser::Add(string_view name) {
  if (name.empty() || name.size() > kNameBytesMax || !EqualsLower(name, name) ||
      field_count_ == kFieldsMax) {
    PyErr_SetString(PyExc_ValueError, "expected at most 64 short, lower-case header names");
    return nullptr;
  }
  for (Field* field : by_length_[name.size()]) {
    if (field->name == name) return field;
  }
  Field* const field = &fields_[field_count_++];
  field->name = name;
  by_length_[name.size()].push_back(field);
  return field;
}

const Field* HeadParser::Find(string_view name) const {
  if (name.size() > kNameBytesMax) return nullptr;
  for (const Field* field : by_length_[name.size()]) {
    if (EqualsLower(name, field->name)) return field;
  }
  return nullptr;
}

bool HeadParser::DeclinePrefixes(PyObject* prefixes) {
  for (Py_ssize_t at = 0; at < PyTuple_Size(prefixes); at++) {
    leveldb::Slice text;
    if (!ToText(PyTuple_GetItem(prefixes, at), &text)) return false;
    declined_prefixes_.push_back(text.ToString());
  }
  return true;
}

bool HeadParser::HasDeclinedPrefix(string_view name) const {
  for (const std::string& prefix : declined_prefixes_) {
    if (EqualsLower(name.substr(0, prefix.size()), prefix)) return true;
  }
  return false;
}

bool HeadParser::Configure(PyObject* request_type, PyObject* wanted, PyObject* singletons,
                           Limits limits) {
  limits_ = limits;
  request_type_.reset(Py_NewRef(request_type));
  for (size_t at = 0; at < methods_.size(); at++) {
    methods_[at].reset(PyUnicode_InternFromString(kMethods[at].data()));
    if (methods_[at] == nullptr) return false;
  }
  for (size_t at = 0; at < versions_.size(); at++) {
    versions_[at].reset(PyUnicode_InternFromString(kVersions[at].data()));
    if (versions_[at] == nullptr) return false;
  }
  // llhttp reads Proxy-Connection like Connection.
  for (const auto& [name, role] : {std::pair("host", Role::kHost),
                                   {"content-length", Role::kLength},
                                   {"connection", Role::kConnection},
                                   {"proxy-connection", Role::kConnection},
                                   {"transfer-encoding", Role::kDeclined},
                                   {"expect", Role::kDeclined}}) {
    Field* const field = Add(name);
    field->role = role;
    field->is_singleton = role != Role::kConnection;
  }
  for (const auto& [names, is_wanted] : {std::pair(wanted, true), {singletons, false}}) {
    for (Py_ssize_t at = 0; at < PyTuple_Size(names); at++) {
      PyObject* const name = PyTuple_GetItem(names, at);
      leveldb::Slice text;
      Field* const field = ToText(name, &text) ? Add({text.data(), text.size()}) : nullptr;
      if (field == nullptr) return false;
      if (is_wanted) {
        field->key.reset(Py_NewRef(name));
      } else {
        field->is_singleton = true;
      }
    }
  }
  return true;
}

bool HeadParser::ParseRequestLine(Scanner* input, Head* head) const {
  head->method = IndexOf(kMethods, input->TakeToken());
  if (head->method == std::size(kMethods) || !input->Skip(" ")) return false;
  head->target = input->TakeTarget();
  if (head->target.substr(0, 1) != "/" || head->target.size() > limits_.target_bytes ||
      !input->Skip(" HTTP/")) {
    return false;
  }
  head->version = IndexOf(kVersions, input->TakeTarget());
  return head->version < std::size(kVersions) && input->Skip("\r\n");
}

bool HeadParser::ParseFields(Scanner* input, Head* head) const {
  uint64_t seen = 0;
  for (uint64_t lines = 0; !input->Skip("\r\n"); lines++) {
    const string_view name = input->TakeToken();
    if (name.empty() || !input->Skip(":") || lines == limits_.lines) return false;
    const string_view value = input->TakeValue();
    if (!input->Skip("\r\n") || name.size() + value.size() > limits_.line_bytes) return false;
    const Field* const field = Find(name);
    if (field == nullptr) {
      if (HasDeclinedPrefix(name)) return false;
      continue;
    }
    const uint64_t bit = uint64_t{1} << (field - fields_.data());
    if (field->is_singleton && (seen & bit) != 0) return false;
    seen |= bit;
    if (field->key != nullptr) head->values.emplace_back(field, Trimmed(value));
    if (field->role == Role::kHost) {
      head->has_host = true;
      head->host = Trimmed(value);
    }
    if (field->role == Role::kDeclined ||
        (field->role == Role::kConnection && !ParseConnection(value, head)) ||
        (field->role == Role::kLength &&
         (value.find('\t') != string_view::npos || !ParseLength(Trimmed(value), &head->length)))) {
      return false;
    }
  }
  return head->has_host || head->version == 0;
}

Reference HeadParser::HeadersOf(const Head& head) {
  Reference headers(PyDict_New());
  if (headers == nullptr) return nullptr;
  for (const auto& [field, text] : head.values) {
    Reference value = ToString(text);
    PyObject* const earlier = PyDict_GetItem(headers.get(), field->key.get());
    if (value != nullptr && earlier != nullptr) {
      value.reset(PyUnicode_FromFormat("%U\n%U", earlier, value.get()));
    }
    if (value == nullptr || PyDict_SetItem(headers.get(), field->key.get(), value.get()) < 0) {
      return nullptr;
    }
  }
  return headers;
}

PyObject* HeadParser::Parse(string_view data, size_t start) {
  Scanner input(data.substr(std::min(start, data.size())));
  Head head;
  if (!ParseRequestLine(&input, &head) || !ParseFields(&input, &head)) Py_RETURN_NONE;
  const string_view body = input.left().substr(0, head.length);
  const Reference target = ToString(head.target), host = ToString(head.host),
                  headers = HeadersOf(head), content(ToBytes({body.data(), body.size()}));
  if (!target || !host || !headers || !content) return nullptr;
  const Reference request(PyObject_CallFunctionObjArgs(
      request_type_.get(), methods_[head.method].get(), target.get(), versions_[head.version].get(),
      headers.get(), head.ShouldClose() ? Py_True : Py_False, content.get(), host.get(), nullptr));
  if (request == nullptr) return nullptr;
  return TupleOf(request, Reference(PyLong_FromSize_t(input.left().size() - body.size())),
                 Reference(PyLong_FromUnsignedLongLong(head.length - body.size())));
}

// HeadParser(request_type, wanted, singletons, target_bytes_max, line_bytes_max, lines_max,
//            declined_prefixes=())
PyObject* NewHeadParser(PyTypeObject* type, PyObject* positional, PyObject*) {
  PyObject *request_type, *wanted, *singletons, *prefixes = nullptr;
  unsigned long long target_bytes, line_bytes, lines;
  if (!PyArg_ParseTuple(positional, "OO!O!KKK|O!:HeadParser", &request_type, &PyTuple_Type, &wanted,
                        &PyTuple_Type, &singletons, &target_bytes, &line_bytes, &lines,
                        &PyTuple_Type, &prefixes)) {
    return nullptr;
  }
  Reference self(Object<HeadParser>::New(type));
  if (self == nullptr) return nullptr;
  HeadParser& parser = Object<HeadParser>::Of(self.get());
  const bool is_ready =
      parser.Configure(request_type, wanted, singletons, {target_bytes, line_bytes, lines}) &&
      (prefixes == nullptr || parser.DeclinePrefixes(prefixes));
  return is_ready ? self.release() : nullptr;
}

// parse(data, start) -> (request, surplus, missing) | None
//
// The request's body is the part that is in `data`. `surplus` is the number of bytes after that
// part, and `missing` the number of body bytes that have yet to arrive.
PyObject* Parse(PyObject* self, PyObject* const* arguments, Py_ssize_t count) {
  leveldb::Slice data;
  uint64_t start;
  if (!Unpack(arguments, count, &data, &start)) return nullptr;
  return Object<HeadParser>::Of(self).Parse({data.data(), data.size()}, start);
}

PyMethodDef kParserMethods[] = {Method<Parse>("parse", METH_FASTCALL), {}};

}  // namespace

bool AddHeadParser(PyObject* module) {
  return AddType<HeadParser>(module, "kvnode.native.core.HeadParser", kParserMethods, nullptr,
                             Callable<NewHeadParser>::Call) != nullptr;
}

}  // namespace stele
