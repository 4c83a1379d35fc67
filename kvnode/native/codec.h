// The bytes of a record: see kvnode/codec.py, which has the rules.

#ifndef STELE_NATIVE_CODEC_H_
#define STELE_NATIVE_CODEC_H_

#include <leveldb/slice.h>

#include <cstdint>
#include <string>

#include "bytes.h"

namespace leveldb::crc32c {
// LevelDB's library has it, and its headers don't.
uint32_t Extend(uint32_t checksum, const char* data, size_t size);
}  // namespace leveldb::crc32c

namespace stele {

constexpr size_t kContentBytesMax = 2048, kChecksumBytes = 32, kFingerprintBytes = 16;
constexpr uint64_t kNeverMs = 0;

// A document as it was created, and not deleted since.
struct Create {
  uint64_t created_at_ms;
  uint64_t expires_at_ms;
  leveldb::Slice checksum;
  leveldb::Slice fingerprint;
  leveldb::Slice content;
};

constexpr char kVersion = 1, kHasCreate = 1, kHasTombstone = 2;
// Behind the checksum of all others.
constexpr size_t kVersionAt = 4, kFlagsAt = 5;
constexpr size_t kTombstoneAt = 4 + 2 + 8 + 8 + 32 + 16, kHeaderBytes = kTombstoneAt + 8 + 8;

// Returns whether these bytes have the form of a record that has a create, and no tombstone.
inline bool DecodeCreate(const leveldb::Slice& encoded, Create* create) {
  Fields fields(encoded);
  fields.Take(4);  // the checksum of the others
  const auto version = fields.TakeNumber<char>(), flags = fields.TakeNumber<char>();
  create->created_at_ms = fields.TakeNumber<uint64_t>();
  create->expires_at_ms = fields.TakeNumber<uint64_t>();
  create->checksum = fields.Take(kChecksumBytes);
  create->fingerprint = fields.Take(kFingerprintBytes);
  fields.Take(8 + 8);  // the times of a tombstone
  create->content = fields.Rest();
  return fields.IsWhole() && create->content.size() <= kContentBytesMax && version == kVersion &&
         flags == kHasCreate;
}

// A deletion of a document, of which it need not know anything.
struct Tombstone {
  uint64_t deleted_at_ms;
  uint64_t delete_at_ms;
};

// Returns whether these bytes have the form of a record that has a tombstone, and no create.
inline bool DecodeTombstone(const leveldb::Slice& encoded, Tombstone* tombstone) {
  Fields fields(encoded);
  fields.Take(kTombstoneAt);
  tombstone->deleted_at_ms = fields.TakeNumber<uint64_t>();
  tombstone->delete_at_ms = fields.TakeNumber<uint64_t>();
  return fields.IsWhole() && fields.Rest().size() <= kContentBytesMax &&
         encoded[kVersionAt] == kVersion && encoded[kFlagsAt] == kHasTombstone;
}

// Returns the CRC of a record whose first bytes have room for it.
inline uint32_t ChecksumOf(const leveldb::Slice& document_id, const leveldb::Slice& encoded) {
  const uint32_t of_id = leveldb::crc32c::Extend(0, document_id.data(), document_id.size());
  return leveldb::crc32c::Extend(of_id, encoded.data() + kVersionAt, encoded.size() - kVersionAt);
}

// Writes the CRC into the first bytes of a record.
inline void Seal(const leveldb::Slice& document_id, std::string* encoded) {
  std::string checksum;
  AppendNumber(&checksum, ChecksumOf(document_id, *encoded));
  encoded->replace(0, checksum.size(), checksum);
}

// Returns the record of a document that exists, after it was merged with that of its deletion.
inline std::string MergeDeletion(const leveldb::Slice& document_id, const leveldb::Slice& existing,
                                 const leveldb::Slice& deletion) {
  std::string merged = existing.ToString();
  merged[kFlagsAt] = kHasCreate | kHasTombstone;
  merged.replace(kTombstoneAt, kHeaderBytes - kTombstoneAt, deletion.data() + kTombstoneAt,
                 kHeaderBytes - kTombstoneAt);
  Seal(document_id, &merged);
  return merged;
}

// Returns whether a record is what was written under an id.
inline bool HasItsChecksum(const leveldb::Slice& document_id, const leveldb::Slice& encoded) {
  return encoded.size() >= kHeaderBytes &&
         Fields(encoded).TakeNumber<uint32_t>() == ChecksumOf(document_id, encoded);
}

// Returns whether these bytes are the record of a document that exists. All others are left to
// Python: damaged ones, and those with a tombstone.
inline bool DecodeExisting(const leveldb::Slice& document_id, const leveldb::Slice& encoded,
                           uint64_t now_ms, Create* create) {
  return DecodeCreate(encoded, create) &&
         (create->expires_at_ms == kNeverMs || create->expires_at_ms > now_ms) &&
         HasItsChecksum(document_id, encoded);
}

}  // namespace stele

#endif  // STELE_NATIVE_CODEC_H_
