// Reads untrusted bytes with bounds checks, and writes big-endian numbers, hexadecimal and base64.

#ifndef STELE_NATIVE_BYTES_H_
#define STELE_NATIVE_BYTES_H_

#include <leveldb/slice.h>

#include <cstddef>
#include <cstdint>
#include <string>

namespace stele {

// Reads consecutive fields. A field beyond the end is empty or 0, and `IsComplete` reports that
// afterwards. All bounds checks are here, so no caller can forget one.
class Fields {
 public:
  explicit Fields(leveldb::Slice bytes) : left_(bytes) {}

  leveldb::Slice Take(size_t size) {
    if (size > left_.size()) {
      is_complete_ = false;
      left_.clear();
      return {};
    }
    const leveldb::Slice taken(left_.data(), size);
    left_.remove_prefix(size);
    return taken;
  }

  // Reads a big-endian number.
  template <typename Number>
  Number TakeNumber() {
    const leveldb::Slice bytes = Take(sizeof(Number));
    uint64_t number = 0;
    for (size_t at = 0; at < bytes.size(); at++) {
      number = number << 8 | static_cast<uint8_t>(bytes[at]);
    }
    return static_cast<Number>(number);
  }

  leveldb::Slice Rest() { return Take(left_.size()); }

  // Whether every field that was taken lay within the input.
  bool IsComplete() const { return is_complete_; }

 private:
  leveldb::Slice left_;
  bool is_complete_ = true;
};

// Reads a big-endian number from a buffer that is long enough.
template <typename Number>
Number NumberAt(const char* from) {
  return Fields({from, sizeof(Number)}).TakeNumber<Number>();
}

// Writes a big-endian number to a buffer that has space for it.
template <typename Number>
void PutNumber(char* to, Number number) {
  for (size_t left = sizeof(Number); left > 0; left--) {
    *to++ = static_cast<char>(static_cast<uint64_t>(number) >> 8 * (left - 1));
  }
}

template <typename Number>
void AppendNumber(std::string* to, Number number) {
  char bytes[sizeof(Number)];
  PutNumber(bytes, number);
  to->append(bytes, sizeof bytes);
}

inline void Append(std::string* to, const leveldb::Slice& bytes) {
  to->append(bytes.data(), bytes.size());
}

// Extends a string, and returns a pointer to the new part. Appending byte by byte costs several
// times as much.
inline char* Grow(std::string* text, size_t size) {
  const size_t before = text->size();
  text->resize(before + size);
  return text->data() + before;
}

inline void AppendHex(std::string* to, const leveldb::Slice& bytes) {
  static constexpr char kDigits[] = "0123456789abcdef";
  char* digits = Grow(to, 2 * bytes.size());
  for (size_t at = 0; at < bytes.size(); at++) {
    const auto byte = static_cast<uint8_t>(bytes[at]);
    *digits++ = kDigits[byte >> 4];
    *digits++ = kDigits[byte & 15];
  }
}

constexpr char kBase64Digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

// Appends bytes in base64 with padding (RFC 4648).
inline void AppendBase64(std::string* to, const leveldb::Slice& bytes) {
  char* digits = Grow(to, (bytes.size() + 2) / 3 * 4);
  const auto byte = [&](size_t at) -> unsigned {
    return at < bytes.size() ? static_cast<uint8_t>(bytes.data()[at]) : 0;
  };
  for (size_t at = 0; at < bytes.size(); at += 3, digits += 4) {
    const unsigned three = byte(at) << 16 | byte(at + 1) << 8 | byte(at + 2);
    digits[0] = kBase64Digits[three >> 18];
    digits[1] = kBase64Digits[three >> 12 & 63];
    digits[2] = at + 1 < bytes.size() ? kBase64Digits[three >> 6 & 63] : '=';
    digits[3] = at + 2 < bytes.size() ? kBase64Digits[three & 63] : '=';
  }
}

// Returns the value of a hexadecimal digit, or -1 for any other character.
inline int HexValue(char digit) {
  if (digit >= '0' && digit <= '9') return digit - '0';
  const char lower = static_cast<char>(digit | 0x20);
  return lower >= 'a' && lower <= 'f' ? lower - 'a' + 10 : -1;
}

}  // namespace stele

#endif  // STELE_NATIVE_BYTES_H_
