// AES-128-GCM from OpenSSL, for keys that encrypt only one message. The nonce is 12 zero bytes.

#ifndef STELE_NATIVE_GCM_H_
#define STELE_NATIVE_GCM_H_

#include <leveldb/slice.h>

#include <array>
#include <cstddef>

namespace stele {

using Secret = std::array<char, 16>;
constexpr size_t kTagBytes = 16;

// Writes the ciphertext and then the tag to `to`. Throws if OpenSSL fails.
void Encrypt(const Secret& secret, const leveldb::Slice& associated,
             const leveldb::Slice& plaintext, char* to);

// Decrypts a ciphertext that ends with its tag. Returns false if the tag does not match, and `to`
// must then be discarded. Throws if OpenSSL fails.
bool Decrypt(const Secret& secret, const leveldb::Slice& associated,
             const leveldb::Slice& encrypted, char* to);

// Returns whether both functions give a known result. A wrong one would lose every document.
bool CipherPassesSelfTest();

}  // namespace stele

#endif  // STELE_NATIVE_GCM_H_
