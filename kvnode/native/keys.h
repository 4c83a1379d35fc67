// Builds database keys. kvnode/storage/keys.py defines their format.

#ifndef STELE_NATIVE_KEYS_H_
#define STELE_NATIVE_KEYS_H_

#include <array>
#include <string>

#include "bytes.h"

namespace stele {

using DocumentId = std::array<char, 16>;

inline leveldb::Slice SliceOf(const DocumentId& id) { return {id.data(), id.size()}; }

// Converts a tenant's id into the stored id, or back.
inline DocumentId Masked(DocumentId id, const DocumentId& mask) {
  for (size_t at = 0; at < id.size(); at++) id[at] = static_cast<char>(id[at] ^ mask[at]);
  return id;
}

// See is_secret_id in kvnode/topology/ids.py.
inline bool IsSecretId(const DocumentId& id) {
  return static_cast<uint8_t>(id[8]) >= 0xC0 && static_cast<uint8_t>(id[6]) >> 4 == 7;
}

// The last 16 bits of an id, which select the partition.
inline unsigned TailOf(const leveldb::Slice& id) {
  return static_cast<unsigned>(static_cast<uint8_t>(id[14]) << 8 | static_cast<uint8_t>(id[15]));
}

inline uint16_t PartitionOf(const DocumentId& id, unsigned partitions) {
  return static_cast<uint16_t>(TailOf(SliceOf(id)) * partitions >> 16);
}

inline std::string RecordKey(const DocumentId& id) {
  std::string key = "r";
  key.append(id.data() + 14, 2).append(id.data(), 14);
  return key;
}

// The number of a bucket has six bytes.
constexpr uint64_t kBuckets = uint64_t{1} << 48;

// The families of records that are eventually removed: `LifetimeFamily` in kvnode/model/codec.py.
enum class Family : char { kExpiring = 1, kDeleted = 2 };

// Returns a record's key in the index that orders records by their expiry or purge time.
inline std::string EndingKey(Family family, uint16_t partition, uint64_t bucket,
                             const DocumentId& id) {
  std::string key{'e', static_cast<char>(family)};
  AppendNumber(&key, partition);
  AppendNumber(&key, bucket);
  key.erase(4, 2);
  return key.append(id.data() + 14, 2).append(id.data(), 14);
}

}  // namespace stele

#endif  // STELE_NATIVE_KEYS_H_
