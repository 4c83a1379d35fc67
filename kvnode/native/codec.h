// Encodes and decodes records. kvnode/model/codec.py defines the format. No other file of the core
// knows the record versions.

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

// The fields of a record's create: kvnode.model.record.Create.
struct Create {
  uint64_t created_at_ms;
  uint64_t expires_at_ms;
  leveldb::Slice checksum;
  leveldb::Slice fingerprint;
  // Opaque to the core: see kvnode/model/attributes.py.
  leveldb::Slice attributes;
  leveldb::Slice content;
  uint64_t generation = 0;
};

constexpr char kHasCreate = 1, kHasTombstone = 2, kIsErased = 4;
constexpr size_t kV1ContentBytesMax = 2048;
// The limits of a tombstone's mark and ending: see kvnode/model/endings.py.
constexpr uint8_t kMarkMax = 3, kCauseMax = 4, kTracesMax = 12;
constexpr size_t kTraceBytes = 24;
// Offsets in a record, which starts with a CRC of four bytes.
constexpr size_t kVersionAt = 4, kFlagsAt = 5;
constexpr size_t kTombstoneAt = 4 + 2 + 8 + 8 + 32 + 16, kHeaderBytes = kTombstoneAt + 8 + 8;

// Returns the oldest record version that can hold a create. No other version is valid for it.
inline char RequiredVersion(const Create& create) {
  if (create.generation != 0) return 3;
  return create.attributes.empty() && create.content.size() <= kV1ContentBytesMax ? 1 : 2;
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

// The fields of a record's tombstone: kvnode.model.record.Tombstone.
struct Tombstone {
  uint64_t deleted_at_ms;
  uint64_t purge_at_ms;
  bool erased;
  // The document that a named tombstone deletes. All three are 0 in any other.
  uint64_t generation = 0, created_at_ms = 0, expires_at_ms = 0;

  // Returns whether this tombstone is for this document. A client's delete may omit its expiry.
  bool Deletes(const Create& create) const {
    return generation == create.generation &&
           (created_at_ms == 0 || (created_at_ms == create.created_at_ms &&
                                   (expires_at_ms == 0 || expires_at_ms == create.expires_at_ms)));
  }
};

// Skips a tombstone's mark and ending, which the core only copies. Returns whether they are valid.
inline bool SkipEnding(Fields* fields) {
  const auto mark = fields->TakeNumber<uint8_t>(), cause = fields->TakeNumber<uint8_t>();
  fields->Take(8);  // the time of the end
  const auto traces = fields->TakeNumber<uint8_t>();
  fields->Take(traces * kTraceBytes);
  return mark <= kMarkMax && cause <= kCauseMax && traces <= kTracesMax;
}

// Returns whether these bytes have the form of a record that has a tombstone, and no create.
inline bool DecodeTombstone(const leveldb::Slice& encoded, Tombstone* tombstone) {
  Fields fields(encoded);
  fields.Take(4);  // the CRC
  const auto version = fields.TakeNumber<char>(), flags = fields.TakeNumber<char>();
  fields.Take(kTombstoneAt - kFlagsAt - 1);  // the fields of a create
  tombstone->deleted_at_ms = fields.TakeNumber<uint64_t>();
  tombstone->purge_at_ms = fields.TakeNumber<uint64_t>();
  tombstone->erased = flags == (kHasTombstone | kIsErased);
  if (version == 3 || version == 4) {
    tombstone->generation = fields.TakeNumber<uint64_t>();
    tombstone->created_at_ms = fields.TakeNumber<uint64_t>();
    tombstone->expires_at_ms = fields.TakeNumber<uint64_t>();
  }
  const bool is_named = tombstone->created_at_ms != 0;
  if (!is_named && (tombstone->generation != 0 || tombstone->expires_at_ms != 0)) return false;
  if (version == 4 && !SkipEnding(&fields)) return false;
  const bool has_attributes = version != 1 && fields.TakeNumber<uint16_t>() != 0;
  const char required = version == 4 ? 4 : is_named ? 3 : tombstone->erased ? 2 : 1;
  return fields.IsComplete() && fields.Rest().size() <= (version == 1 ? kV1ContentBytesMax : 0) &&
         !has_attributes && version == required && (flags == kHasTombstone || tombstone->erased);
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

// Returns the merge of a live record, which has `create`, with a record that has only a tombstone.
// The tombstone must delete that document.
inline std::string MergeDeletion(const leveldb::Slice& document_id, const leveldb::Slice& existing,
                                 const Create& create, const leveldb::Slice& deletion) {
  if ((deletion[kFlagsAt] & kIsErased) != 0) return deletion.ToString();
  // From version 3, the tombstone's fields reach up to the length of its empty attributes.
  const bool is_extended = deletion[kVersionAt] >= 3;
  const size_t fields_end = is_extended ? deletion.size() - 2 : kHeaderBytes;
  std::string merged(existing.data(), kTombstoneAt);
  merged.reserve(existing.size() + deletion.size() - kHeaderBytes);
  merged[kFlagsAt] = kHasCreate | kHasTombstone;
  if (is_extended) merged[kVersionAt] = deletion[kVersionAt];
  merged.append(deletion.data() + kTombstoneAt, fields_end - kTombstoneAt);
  if (merged[kVersionAt] != 1) {
    AppendNumber(&merged, static_cast<uint16_t>(create.attributes.size()));
    Append(&merged, create.attributes);
  }
  Append(&merged, create.content);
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
