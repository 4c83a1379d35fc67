// Encodes and decodes records. kvnode/codec.py defines the format. No other file of the core knows
// the record versions.

#ifndef STELE_NATIVE_CODEC_H_
#define STELE_NATIVE_CODEC_H_

#include <leveldb/slice.h>

#include <cstdint>
#include <string>

#include "bytes.h"

namespace leveldb::crc32c {
// The LevelDB library defines this function, but its public headers don't declare it.
uint32_t Extend(uint32_t checksum, const char* data, size_t size);
}  // namespace leveldb::crc32c

namespace stele {

constexpr size_t kContentBytesMax = 1'000'000, kAttributesBytesMax = 4096;
constexpr size_t kChecksumBytes = 32, kFingerprintBytes = 16;
constexpr uint64_t kNeverMs = 0;
// The core decodes no larger record. Python reads and merges those, because it must count their
// memory: see UNCOUNTED_RECORD_BYTES_MAX in kvnode/capacity/capacity.py.
constexpr size_t kDecodedRecordBytesMax = 8 * 1024;

// The fields of a record's create: kvnode.record.Create.
struct Create {
  uint64_t created_at_ms;
  uint64_t expires_at_ms;
  leveldb::Slice checksum;
  leveldb::Slice fingerprint;
  // Opaque to the core: see kvnode/attributes.py.
  leveldb::Slice attributes;
  leveldb::Slice content;
  uint64_t generation = 0;
};

constexpr char kHasCreate = 1, kHasTombstone = 2;
constexpr size_t kV1ContentBytesMax = 2048;
// Offsets in a record, which starts with a CRC of four bytes.
constexpr size_t kVersionAt = 4, kFlagsAt = 5;
constexpr size_t kTombstoneAt = 4 + 2 + 8 + 8 + 32 + 16, kHeaderBytes = kTombstoneAt + 8 + 8;

// Returns the oldest record version that can hold a create. No other version is valid for it.
inline char RequiredVersion(const Create& create) {
  if (create.generation != 0) return 3;
  return create.attributes.empty() && create.content.size() <= kV1ContentBytesMax ? 1 : 2;
}

// Returns the oldest cluster format that allows a record, which must have been decoded.
inline uint64_t RequiredFormat(const leveldb::Slice& encoded) {
  return encoded[kVersionAt] == 1 ? 4 : encoded[kVersionAt] == 2 ? 5 : 6;
}

// Returns whether these bytes have the form of a small record that has a create, and no tombstone.
inline bool DecodeCreate(const leveldb::Slice& encoded, Create* create) {
  Fields fields(encoded);
  fields.Take(4);  // the CRC
  const auto version = fields.TakeNumber<char>(), flags = fields.TakeNumber<char>();
  create->created_at_ms = fields.TakeNumber<uint64_t>();
  create->expires_at_ms = fields.TakeNumber<uint64_t>();
  create->checksum = fields.Take(kChecksumBytes);
  create->fingerprint = fields.Take(kFingerprintBytes);
  fields.Take(8 + 8);  // the times of a tombstone
  create->generation = version == 3 ? fields.TakeNumber<uint64_t>() : 0;
  // Only a tombstone names a document.
  if (version == 3 && (fields.TakeNumber<uint64_t>() != 0 || fields.TakeNumber<uint64_t>() != 0)) {
    return false;
  }
  create->attributes = fields.Take(version == 1 ? 0 : fields.TakeNumber<uint16_t>());
  create->content = fields.Rest();
  return fields.IsComplete() && encoded.size() <= kDecodedRecordBytesMax && flags == kHasCreate &&
         create->attributes.size() <= kAttributesBytesMax && version == RequiredVersion(*create);
}

// The fields of a record's tombstone: kvnode.record.Tombstone.
struct Tombstone {
  uint64_t deleted_at_ms;
  uint64_t purge_at_ms;
};

// Returns whether these bytes have the form of a record that has a tombstone, and no create. An
// erasing tombstone is left to Python, which marks the dropped content for removal from the files.
inline bool DecodeTombstone(const leveldb::Slice& encoded, Tombstone* tombstone) {
  Fields fields(encoded);
  fields.Take(kTombstoneAt);
  tombstone->deleted_at_ms = fields.TakeNumber<uint64_t>();
  tombstone->purge_at_ms = fields.TakeNumber<uint64_t>();
  return fields.IsComplete() && fields.Rest().size() <= kV1ContentBytesMax &&
         encoded[kVersionAt] == 1 && encoded[kFlagsAt] == kHasTombstone;
}

// Computes the CRC of a record, which covers the id and everything after the CRC field.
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

// Encodes the record of a new document. It must be of generation 0, and its content and attributes
// must be within their limits.
inline std::string EncodeCreate(const leveldb::Slice& document_id, const Create& create) {
  const char version = RequiredVersion(create);
  std::string encoded;
  encoded.reserve(kHeaderBytes + 2 + create.attributes.size() + create.content.size());
  encoded.append(kVersionAt, '\0').append({version, kHasCreate});
  AppendNumber(&encoded, create.created_at_ms);
  AppendNumber(&encoded, create.expires_at_ms);
  Append(&encoded, create.checksum);
  Append(&encoded, create.fingerprint);
  encoded.append(8 + 8, '\0');  // the times of a tombstone
  if (version != 1) {
    AppendNumber(&encoded, static_cast<uint16_t>(create.attributes.size()));
    Append(&encoded, create.attributes);
  }
  Append(&encoded, create.content);
  Seal(document_id, &encoded);
  return encoded;
}

// Returns the merge of a live record of generation 0 with a record that has only a tombstone.
inline std::string MergeDeletion(const leveldb::Slice& document_id, const leveldb::Slice& existing,
                                 const leveldb::Slice& deletion) {
  std::string merged = existing.ToString();
  merged[kFlagsAt] = kHasCreate | kHasTombstone;
  merged.replace(kTombstoneAt, kHeaderBytes - kTombstoneAt, deletion.data() + kTombstoneAt,
                 kHeaderBytes - kTombstoneAt);
  Seal(document_id, &merged);
  return merged;
}

// Returns whether a record's CRC matches its bytes and its id.
inline bool HasValidChecksum(const leveldb::Slice& document_id, const leveldb::Slice& encoded) {
  return encoded.size() >= kHeaderBytes &&
         Fields(encoded).TakeNumber<uint32_t>() == ChecksumOf(document_id, encoded);
}

// Returns whether these bytes are an intact record of a live document. Python handles all others:
// corrupt, expired, deleted and large records.
inline bool DecodeLive(const leveldb::Slice& document_id, const leveldb::Slice& encoded,
                       uint64_t now_ms, Create* create) {
  return DecodeCreate(encoded, create) &&
         (create->expires_at_ms == kNeverMs || create->expires_at_ms > now_ms) &&
         HasValidChecksum(document_id, encoded);
}

}  // namespace stele

#endif  // STELE_NATIVE_CODEC_H_
