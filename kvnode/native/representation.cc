#include "representation.h"

#include <algorithm>
#include <cstring>
#include <string>
#include <string_view>
#include <utility>

#include "arguments.h"
#include "codec.h"

namespace stele {
namespace {

// Returns the length of the first UTF-8 character, or 0 if it is invalid (RFC 3629).
size_t CharacterBytes(const uint8_t* at, const uint8_t* end) {
  const uint8_t first = *at;
  const size_t size = first < 0x80 ? 1 : first < 0xC2 ? 0 : first < 0xE0 ? 2 : first < 0xF0 ? 3 : 4;
  if (size == 0 || first > 0xF4 || static_cast<size_t>(end - at) < size) return 0;
  for (size_t next = 1; next < size; next++) {
    if ((at[next] & 0xC0) != 0x80) return 0;
  }
  // Some second bytes give an overlong encoding, a surrogate, or a code point that is too large.
  const bool is_invalid = (first == 0xE0 && at[1] < 0xA0) || (first == 0xED && at[1] > 0x9F) ||
                          (first == 0xF0 && at[1] < 0x90) || (first == 0xF4 && at[1] > 0x8F);
  return is_invalid ? 0 : size;
}

// Counts the leading ASCII bytes that need no escaping in a JSON string.
size_t CountLiteralBytes(std::string_view text) {
  constexpr uint64_t kEach = 0x0101010101010101;
  size_t at = 0;
  // Checks eight bytes at a time. Subtracting n sets the high bit of a byte that is less than n,
  // and the bytes before it cause no borrow.
  for (uint64_t eight; at + sizeof eight <= text.size(); at += sizeof eight) {
    std::memcpy(&eight, text.data() + at, sizeof eight);
    const uint64_t quote = eight ^ kEach * '"', backslash = eight ^ kEach * '\\';
    if (((eight - kEach * 0x20) | (quote - kEach) | (backslash - kEach) | eight) & kEach * 0x80) {
      break;
    }
  }
  while (at < text.size() && static_cast<uint8_t>(text[at]) >= 0x20 &&
         static_cast<uint8_t>(text[at]) < 0x80 && text[at] != '"' && text[at] != '\\') {
    at++;
  }
  return at;
}

void AppendEscaped(std::string* to, uint8_t character) {
  static constexpr char kNames[] = "btn_fr";  // of the characters from 8 on
  to->push_back('\\');
  if (character == '"' || character == '\\') {
    to->push_back(static_cast<char>(character));
  } else if (character >= 8 && character <= 13 && character != 11) {
    to->push_back(kNames[character - 8]);
  } else {
    to->append("u00");
    const char byte = static_cast<char>(character);
    AppendHex(to, leveldb::Slice(&byte, 1));
  }
}

bool AppendString(std::string* to, const leveldb::Slice& content) {
  const auto* at = reinterpret_cast<const uint8_t*>(content.data());
  const uint8_t* const end = at + content.size();
  to->push_back('"');
  while (at < end) {
    const std::string_view left(reinterpret_cast<const char*>(at), static_cast<size_t>(end - at));
    const size_t literal = CountLiteralBytes(left);
    to->append(left, 0, literal);
    at += literal;
    if (at == end) break;
    if (*at < 0x80) {
      AppendEscaped(to, *at++);
      continue;
    }
    const size_t size = CharacterBytes(at, end);
    if (size == 0) return false;
    to->append(reinterpret_cast<const char*>(at), size);
    at += size;
  }
  to->push_back('"');
  return true;
}

void PutDigits(char* digits, unsigned number, size_t count) {
  for (size_t left = count; left > 0; number /= 10) {
    digits[--left] = static_cast<char>('0' + number % 10);
  }
}

// Appends a quoted time as in RFC 3339, with milliseconds.
bool AppendTime(std::string* to, uint64_t wall_ms) {
  constexpr uint64_t kDayMs = 86'400'000, kYear10000Ms = 253'402'300'800'000;
  if (wall_ms >= kYear10000Ms) return false;
  // Days since the first of March of the year 0, so that a leap day ends a year. A cycle of 400
  // years has 146,097 days.
  const auto day = static_cast<unsigned>(wall_ms / kDayMs) + 719'468;
  const auto ms = static_cast<unsigned>(wall_ms % kDayMs);
  const unsigned cycle = day / 146'097, of_cycle = day % 146'097;
  const unsigned year = (of_cycle - of_cycle / 1460 + of_cycle / 36'524 - of_cycle / 146'096) / 365;
  const unsigned of_year = of_cycle - (365 * year + year / 4 - year / 100);
  const unsigned month = (5 * of_year + 2) / 153;  // 0 is March
  const unsigned of_month = of_year - (153 * month + 2) / 5 + 1;
  char text[] = "\"0000-00-00T00:00:00.000Z\"";
  PutDigits(text + 1, cycle * 400 + year + (month > 9 ? 1 : 0), 4);
  PutDigits(text + 6, month > 9 ? month - 9 : month + 3, 2);
  PutDigits(text + 9, of_month, 2);
  PutDigits(text + 12, ms / 3'600'000, 2);
  PutDigits(text + 15, ms / 60'000 % 60, 2);
  PutDigits(text + 18, ms / 1000 % 60, 2);
  PutDigits(text + 21, ms % 1000, 3);
  to->append(text, sizeof text - 1);
  return true;
}

// Appends the members after the status, and the closing brace.
bool AppendTimesAndChecksum(std::string* to, const Create& create) {
  to->append(",\"created_at\":");
  if (!AppendTime(to, create.created_at_ms)) return false;
  to->append(",\"delete_at\":");
  if (create.expires_at_ms == kNeverMs) {
    to->append("null");
  } else if (!AppendTime(to, create.expires_at_ms)) {
    return false;
  }
  to->append(",\"checksum\":\"");
  AppendHex(to, create.checksum);
  to->push_back('"');
  if (create.generation != 0) {
    to->append(",\"generation\":").append(std::to_string(create.generation));
  }
  to->push_back('}');
  return true;
}

// Appends the member "content", in base64 unless it is UTF-8.
void AppendContent(std::string* to, const leveldb::Slice& content) {
  const size_t start = to->append(",\"content\":").size();
  if (AppendString(to, content)) return;
  to->resize(start);
  AppendBase64(&to->append("\""), content);
  to->append("\",\"encoding\":\"base64\"");
}

void AppendIdMember(std::string* to, const DocumentId& id) {
  AppendId(&to->append("\"id\":\""), id);
  to->push_back('"');
}

// Returns whether a document's attributes, which must not be empty, start with its key or its
// tenant. It then has none for clients: see rule 3 in kvnode/model/attributes.py.
bool StartsWithKeyOrTenant(leveldb::Slice attributes) {
  attributes.remove_prefix(1);  // the size of the map
  return attributes.starts_with("\xa3key") || attributes.starts_with("\xa6tenant");
}

// Returns the bytes that `append` writes to an empty buffer, or raises ValueError if it fails.
template <typename Appender>
PyObject* Json(Appender append) {
  // The buffer keeps its memory between calls. No Python code runs while it is in use.
  thread_local std::string buffer;
  buffer.clear();
  if (append(&buffer)) return ToBytes(buffer);
  PyErr_SetString(PyExc_ValueError, "a time is after the year 9999");
  return nullptr;
}

}  // namespace

void AppendId(std::string* to, const DocumentId& id) {
  const char* at = id.data();
  for (const size_t size : {4, 2, 2, 2, 6}) {
    if (at != id.data()) to->push_back('-');
    AppendHex(to, leveldb::Slice(at, size));
    at += size;
  }
}

bool AttributesJson::Encode(PyObject* encoder, const leveldb::Slice& attributes) {
  if (attributes.empty() || StartsWithKeyOrTenant(attributes)) return true;
  const Reference argument(ToBytes(attributes));
  if (argument == nullptr) return false;
  held_.reset(PyObject_CallFunctionObjArgs(encoder, argument.get(), nullptr));
  return held_ != nullptr && ToSlice(held_.get(), &json_);
}

bool AppendDocument(std::string* to, const DocumentId& id, const Create& create,
                    const AttributesJson& attributes) {
  AppendIdMember(&to->append("{"), id);
  AppendContent(to, create.content);
  if (attributes.json() != "{}") Append(&to->append(",\"attributes\":"), attributes.json());
  return AppendTimesAndChecksum(&to->append(",\"status\":\"ACTIVE\""), create);
}

bool AppendCreated(std::string* to, const DocumentId& id, const Create& create) {
  AppendIdMember(&to->append("{"), id);
  return AppendTimesAndChecksum(&to->append(",\"status\":\"ACTIVE\""), create);
}

PyObject* DocumentJson(PyObject*, PyObject* const* arguments, Py_ssize_t count) {
  static const Attribute kAttributes("attributes");
  PyObject* encoder;
  DocumentId id;
  CreateArgument given;
  Reference held;
  AttributesJson attributes;
  if (!Unpack(arguments, count, &encoder, &id, &given) ||
      !kAttributes.Read(arguments[2], &held, &given.create.attributes) ||
      !attributes.Encode(encoder, given.create.attributes)) {
    return nullptr;
  }
  return Json([&](std::string* to) { return AppendDocument(to, id, given.create, attributes); });
}

PyObject* CreateResultJson(PyObject*, PyObject* const* arguments, Py_ssize_t count) {
  DocumentId id;
  CreateArgument given;
  if (!Unpack(arguments, count, &id, &given)) return nullptr;
  return Json([&](std::string* to) {
    AppendIdMember(&to->append("{\"status\":201,"), id);
    return AppendTimesAndChecksum(to, given.create);
  });
}

PyObject* StringsIn(PyObject*, PyObject* bytes) {
  leveldb::Slice text;
  if (!ToSlice(bytes, &text)) return nullptr;
  std::string_view json(text.data(), text.size());
  size_t marks = 0;
  while (true) {
    json.remove_prefix(CountLiteralBytes(json));
    if (json.empty()) return PyLong_FromSize_t(marks / 2);
    marks += json.front() == '"' ? 1 : 0;
    // The character after a backslash is not a quotation mark.
    json.remove_prefix(std::min<size_t>(json.front() == '\\' ? 2 : 1, json.size()));
  }
}

}  // namespace stele
