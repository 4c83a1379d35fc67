// Reads bytes that may come from anybody, and writes numbers as records, frames and tokens have
// them.

#ifndef STELE_NATIVE_BYTES_H_
#define STELE_NATIVE_BYTES_H_

#include <leveldb/slice.h>

#include <cstddef>
#include <cstdint>
#include <string>

namespace stele {

// Takes one part after the other. What is not there is empty or 0, and `IsWhole` tells it at the
// end. So each check stands here, and no caller can forget one.
class Fields {
 public:
  explicit Fields(leveldb::Slice bytes) : left_(bytes) {}

  leveldb::Slice Take(size_t size) {
    if (size > left_.size()) {
      is_whole_ = false;
      left_.clear();
      return {};
    }
    const leveldb::Slice taken(left_.data(), size);
    left_.remove_prefix(size);
    return taken;
  }

  // A number with the highest byte first.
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

  // Whether all was there that has been taken.
  bool IsWhole() const { return is_whole_; }

 private:
  leveldb::Slice left_;
  bool is_whole_ = true;
};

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

// Makes room at the end, and returns where it begins. To add each byte alone costs several times as
// much.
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

// The value of a hexadecimal digit, or -1 if it is none.
inline int HexValue(char digit) {
  if (digit >= '0' && digit <= '9') return digit - '0';
  const char lower = static_cast<char>(digit | 0x20);
  return lower >= 'a' && lower <= 'f' ? lower - 'a' + 10 : -1;
}

}  // namespace stele

#endif  // STELE_NATIVE_BYTES_H_
