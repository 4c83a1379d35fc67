// BLAKE2b, with the parameters that ids, fingerprints and hash trees use (RFC 7693).

#ifndef STELE_NATIVE_BLAKE2B_H_
#define STELE_NATIVE_BLAKE2B_H_

#include <leveldb/slice.h>

#include <array>
#include <cstddef>

namespace stele {

// Returns a digest in the first `size` bytes of the result. `person` is the personalisation string,
// which separates digests for different purposes.
std::array<char, 64> Blake2b(const leveldb::Slice& message, size_t size,
                             const leveldb::Slice& key = {}, const leveldb::Slice& person = {});

}  // namespace stele

#endif  // STELE_NATIVE_BLAKE2B_H_
