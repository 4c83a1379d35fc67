// SHA-256, from OpenSSL.

#ifndef STELE_NATIVE_SHA256_H_
#define STELE_NATIVE_SHA256_H_

// These functions are public, but deprecated. EVP is avoided, because copying its contexts takes
// longer than hashing a token.
#define OPENSSL_SUPPRESS_DEPRECATED
#include <leveldb/slice.h>
#include <openssl/sha.h>

#include <array>

namespace stele {

inline std::array<char, SHA256_DIGEST_LENGTH> Sha256(const leveldb::Slice& bytes) {
  std::array<char, SHA256_DIGEST_LENGTH> digest;
  SHA256_CTX hash;
  SHA256_Init(&hash);
  SHA256_Update(&hash, bytes.data(), bytes.size());
  SHA256_Final(reinterpret_cast<unsigned char*>(digest.data()), &hash);
  return digest;
}

}  // namespace stele

#endif  // STELE_NATIVE_SHA256_H_
