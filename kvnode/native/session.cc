#include "session.h"

#include <algorithm>
#include <array>
#include <string_view>

#include "arguments.h"
#include "sha256.h"

// After sha256.h, which selects the version of OpenSSL's API.
#include <openssl/crypto.h>

namespace stele {
namespace {

using leveldb::Slice;
using std::string_view;

constexpr string_view kMagic = "\x5e\x01";
constexpr size_t kTagBytes = 16, kIdBytes = 16, kRowBytes = 42, kRowsBytesMax = 32 * kRowBytes;
// Offsets in a row, after the id: whether it is deleted, the region, when it was seen, until when
// it is kept, and what identifies the document.
constexpr size_t kDeletedAt = 16, kRegionAt = 17, kSeenAt = 19, kUntilAt = 23, kCreatedAt = 31,
                 kChecksumAt = 39, kRegionBytes = kSeenAt - kRegionAt;
// The generation shares eight bytes with the creation time.
constexpr uint64_t kGenerationMax = 0xFFFF, kTimeBits = 48;
// The constants of docservice/sessions/masking.py, which has the reasons.
constexpr uint32_t kMaskedBit = 1U << 31, kMaskedEpochS = 1U << 30, kHalfBits = 12;
constexpr string_view kMaskLabel = "stele session checksums";
// A longer text is not a single token.
constexpr size_t kTextBytesMax = (kMagic.size() + kRowsBytesMax + kTagBytes) / 3 * 4;

string_view ViewOf(const Slice& bytes) { return {bytes.data(), bytes.size()}; }

// Returns false unless the text is base64 without padding.
bool DecodeBase64(string_view text, std::string* bytes) {
  static constexpr std::array<uint8_t, 256> kValues = [] {
    std::array<uint8_t, 256> values{};
    for (uint8_t& value : values) value = 0xFF;
    for (uint8_t value = 0; value < 64; value++) {
      values[static_cast<uint8_t>(kBase64Digits[value])] = value;
    }
    return values;
  }();
  if (text.size() % 4 != 0) return false;
  char* to = Grow(bytes, text.size() / 4 * 3);
  const auto value = [&](size_t at) -> unsigned { return kValues[static_cast<uint8_t>(text[at])]; };
  for (size_t at = 0; at < text.size(); at += 4, to += 3) {
    const unsigned a = value(at), b = value(at + 1), c = value(at + 2), d = value(at + 3);
    if ((a | b | c | d) > 63) return false;
    to[0] = static_cast<char>(a << 2 | b >> 4);
    to[1] = static_cast<char>(b << 4 | c >> 2);
    to[2] = static_cast<char>(c << 6 | d);
  }
  return true;
}

// Returns the row of a document, or an empty view.
string_view FindRow(string_view rows, string_view id) {
  for (; rows.size() >= kRowBytes; rows.remove_prefix(kRowBytes)) {
    if (rows.substr(0, kIdBytes) == id) return rows.substr(0, kRowBytes);
  }
  return {};
}

// Appends `newer`, and then the rows of `older` for other documents, up to the limit of a token.
void AppendMerged(std::string* to, string_view newer, string_view older) {
  const size_t size_max = to->size() + kRowsBytesMax;
  to->append(newer.substr(0, kRowsBytesMax));
  for (; older.size() >= kRowBytes && to->size() < size_max; older.remove_prefix(kRowBytes)) {
    if (FindRow(newer, older.substr(0, kIdBytes)).empty()) to->append(older.substr(0, kRowBytes));
  }
}

// Builds the row of a live document, like `entry_for_live_document` in
// docservice/sessions/session.py.
std::array<char, kRowBytes> RowOf(const Sighting& sighting, const Create& create) {
  const uint64_t kept_until_ms = create.created_at_ms + sighting.kept_ms;
  const auto seen_s = static_cast<uint32_t>(std::min<uint64_t>(sighting.now_ms / 1000, UINT32_MAX));
  const bool expires = create.expires_at_ms != kNeverMs && create.generation == 0;
  std::array<char, kRowBytes> row{};
  std::copy(sighting.id.begin(), sighting.id.end(), row.begin());
  std::copy_n(sighting.region.data(), kRegionBytes, &row[kRegionAt]);
  PutNumber(&row[kSeenAt], seen_s);
  PutNumber(&row[kUntilAt],
            expires ? std::min(kept_until_ms, create.expires_at_ms) : kept_until_ms);
  PutNumber(&row[kCreatedAt], std::min(create.generation, kGenerationMax) << kTimeBits |
                                  (create.created_at_ms & ((1ULL << kTimeBits) - 1)));
  std::copy_n(create.checksum.data(), kRowBytes - kChecksumAt, &row[kChecksumAt]);
  return row;
}

// Whether two rows of one id show the same live document.
bool IsSameDocument(string_view row, string_view other) {
  return row[kDeletedAt] == 0 && other[kDeletedAt] == 0 &&
         row.substr(kCreatedAt) == other.substr(kCreatedAt);
}

// Whether `row` wins over another row of the same document, as in Python's `merge_entries`.
bool IsNewer(string_view row, string_view than) {
  if (const int seen = row.compare(kSeenAt, 4, than, kSeenAt, 4)) return seen > 0;
  if (const int until = row.compare(kUntilAt, 8, than, kUntilAt, 8)) return until < 0;
  return row.compare(kRegionAt, 2, than, kRegionAt, 2) < 0;
}

// Returns the state of SHA-256 after the padded key, the first block of HMAC (RFC 2104).
SHA256_CTX Keyed(const Slice& key, uint8_t pad) {
  std::array<uint8_t, SHA256_CBLOCK> block;
  block.fill(pad);
  for (size_t at = 0; at < std::min(key.size(), block.size()); at++) {
    block[at] ^= static_cast<uint8_t>(key[at]);
  }
  SHA256_CTX hash;
  SHA256_Init(&hash);
  SHA256_Update(&hash, block.data(), block.size());
  return hash;
}

// Moves the creation time of a row, unless the row has the highest generation.
void ShiftCreationTime(char* row, int by_ms) {
  constexpr uint64_t kTimeMask = (1ULL << kTimeBits) - 1;
  const auto both = NumberAt<uint64_t>(row + kCreatedAt);
  if (both >> kTimeBits == kGenerationMax) return;
  const uint64_t shifted = both + static_cast<uint64_t>(by_ms);
  PutNumber(row + kCreatedAt, (both & ~kTimeMask) | (shifted & kTimeMask));
}

// Encrypts or decrypts the checksum prefix of a row, whose other fields are in their masked form.
void PermutePrefix(SHA256_CTX hash, bool decrypts, char* row) {
  std::array<char, SHA256_DIGEST_LENGTH> keys;
  SHA256_Update(&hash, row, kChecksumAt);
  SHA256_Final(reinterpret_cast<uint8_t*>(keys.data()), &hash);
  // The prefix ends the row, so it is the low end of the row's last four bytes.
  char* const last = row + kRowBytes - sizeof(uint32_t);
  const auto word = NumberAt<uint32_t>(last);
  constexpr uint32_t kHalf = (1U << kHalfBits) - 1;
  uint32_t left = word >> kHalfBits & kHalf, right = word & kHalf;
  for (size_t round = 0; round < 4; round++) {
    const char* const key = &keys[8 * (decrypts ? 3 - round : round)];
    left ^= (NumberAt<uint32_t>(key) * right + NumberAt<uint32_t>(key + 4)) >> (32 - kHalfBits);
    std::swap(left, right);
  }
  PutNumber(last, (word & 0xFF000000U) | right << kHalfBits | left);
}

void MaskRow(const SHA256_CTX& keyed, char* row) {
  if (row[kDeletedAt] != 0) return;
  const uint32_t seen_s = std::max(NumberAt<uint32_t>(row + kSeenAt), kMaskedEpochS);
  PutNumber(row + kSeenAt, std::min(seen_s - kMaskedEpochS, kMaskedBit - 1) | kMaskedBit);
  ShiftCreationTime(row, 1);
  PermutePrefix(keyed, false, row);
}

void UnmaskRow(const SHA256_CTX& keyed, char* row) {
  const auto seen_s = NumberAt<uint32_t>(row + kSeenAt);
  if (row[kDeletedAt] != 0 || (seen_s & kMaskedBit) == 0) return;
  PermutePrefix(keyed, true, row);
  ShiftCreationTime(row, -1);
  PutNumber(row + kSeenAt, seen_s - kMaskedBit + kMaskedEpochS);
}

// Tokens(key)
PyObject* NewTokens(PyTypeObject* type, PyObject* positional, PyObject*) {
  Slice key;
  if (!PyArg_ParseTuple(positional, "O&:Tokens", SliceArgument, &key)) return nullptr;
  return Object<Tokens>::New(type, key);
}

// read(token) -> rows | None
PyObject* Read(PyObject* self, PyObject* token) {
  Slice text;
  std::string rows;
  if (!ToText(token, &text)) return nullptr;
  if (!Object<Tokens>::Of(self).Read(text, &rows)) Py_RETURN_NONE;
  return ToBytes(rows);
}

// write(noted, received) -> token
PyObject* Write(PyObject* self, PyObject* const* arguments, Py_ssize_t count) {
  Session session;
  if (!Unpack(arguments, count, &session.noted, &session.received)) return nullptr;
  std::string token;
  Object<Tokens>::Of(self).Write(session, &token);
  return PyUnicode_DecodeASCII(token.data(), static_cast<Py_ssize_t>(token.size()), nullptr);
}

PyMethodDef kMethods[] = {Method<Read>("read", METH_O), Method<Write>("write", METH_FASTCALL), {}};

}  // namespace

Tokens::Tokens(const Slice& key)
    : inner_(Keyed(key, 0x36)),
      outer_(Keyed(key, 0x5C)),
      mask_(Keyed(Slice(Tag(kMaskLabel).data(), SHA256_DIGEST_LENGTH), 0x36)) {}

std::array<char, SHA256_DIGEST_LENGTH> Tokens::Tag(string_view body) const {
  std::array<char, SHA256_DIGEST_LENGTH> digest;
  auto* const bytes = reinterpret_cast<uint8_t*>(digest.data());
  SHA256_CTX hash = inner_;
  SHA256_Update(&hash, body.data(), body.size());
  SHA256_Final(bytes, &hash);
  hash = outer_;
  SHA256_Update(&hash, bytes, digest.size());
  SHA256_Final(bytes, &hash);
  return digest;
}

void Tokens::Write(const Session& session, std::string* to) {
  AppendMerged(&token_.assign(kMagic), ViewOf(session.noted), ViewOf(session.received));
  for (size_t at = kMagic.size(); at + kRowBytes <= token_.size(); at += kRowBytes) {
    MaskRow(mask_, &token_[at]);
  }
  // The size of a token is a multiple of three, so it gets no padding.
  AppendBase64(to, token_.append(Tag(token_).data(), kTagBytes));
}

bool Tokens::Read(const Slice& text, std::string* rows) {
  std::string& token = token_.erase();
  if (text.size() > kTextBytesMax || !DecodeBase64(ViewOf(text), &token) ||
      token.size() < kMagic.size() + kTagBytes) {
    return false;
  }
  const string_view body = string_view(token).substr(0, token.size() - kTagBytes);
  rows->assign(body.substr(kMagic.size()));
  if (CRYPTO_memcmp(Tag(body).data(), token.data() + body.size(), kTagBytes) != 0 ||
      body.substr(0, kMagic.size()) != kMagic || rows->size() % kRowBytes != 0) {
    return false;
  }
  for (size_t at = 0; at < rows->size(); at += kRowBytes) UnmaskRow(mask_, &(*rows)[at]);
  return true;
}

bool NoteShown(const Session& session, const Sighting& sighting, const Create& create,
               std::string* noted) {
  const string_view id = ViewOf(SliceOf(sighting.id));
  if (sighting.region.size() != kRegionBytes) return false;
  const auto bytes = RowOf(sighting, create);
  const string_view row(bytes.data(), bytes.size());
  string_view known = FindRow(ViewOf(session.noted), id);
  if (known.empty()) known = FindRow(ViewOf(session.received), id);
  if (!known.empty() && !IsSameDocument(known, row)) return false;
  AppendMerged(&noted->erase(), known.empty() || IsNewer(row, known) ? row : known,
               ViewOf(session.noted));
  return true;
}

PyObject* NoteShownInPython(PyObject*, PyObject* const* arguments, Py_ssize_t count) {
  Sighting sighting;
  CreateArgument shown;
  Session session;
  std::string noted;
  if (!Unpack(arguments, count, &sighting.region, &sighting.kept_ms, &sighting.id, &shown,
              &session.noted, &session.received, &sighting.now_ms)) {
    return nullptr;
  }
  if (!NoteShown(session, sighting, shown.create, &noted)) Py_RETURN_NONE;
  return ToBytes(noted);
}

bool AddTokens(PyObject* module) {
  return AddType<Tokens>(module, "kvnode.native.core.Tokens", kMethods, nullptr,
                         Callable<NewTokens>::Call) != nullptr;
}

}  // namespace stele
