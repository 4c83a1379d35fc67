// AES-GCM from OpenSSL, for keys that encrypt only one message. The nonce is 12 zero bytes.
// Also the single block of AES-256 that unwraps a sealing key.

#ifndef STELE_NATIVE_GCM_H_
#define STELE_NATIVE_GCM_H_

#include <leveldb/slice.h>

#include <array>
#include <cstddef>
#include <memory>

namespace stele {

// A `Key` below is a row's sealing key (AES-128), or the key of a secret's content (AES-256).
using Secret = std::array<char, 16>;
using ContentKey = std::array<char, 32>;
constexpr size_t kTagBytes = 16;

// Writes the ciphertext and then the tag to `to`. Throws if OpenSSL fails.
template <typename Key>
void Encrypt(const Key& secret, const leveldb::Slice& associated, const leveldb::Slice& plaintext,
             char* to);

// Decrypts a ciphertext that ends with its tag. Returns false if the tag does not match, and `to`
// must then be discarded. Throws if OpenSSL fails.
template <typename Key>
bool Decrypt(const Key& secret, const leveldb::Slice& associated, const leveldb::Slice& encrypted,
             char* to);

// Turns a slot of the key files into its sealing key. Only one thread at a time may call it.
class Unwrapper {
 public:
  static constexpr size_t kKeyBytes = 32;

  // A key of zeros stands for a page that is not wrapped. Both methods throw if OpenSSL fails.
  explicit Unwrapper(const char* wrapping_key);
  Secret Unwrap(const Secret& slot) const;

 private:
  // OpenSSL's headers stay out of this one, because sha256.h must be the first to include them.
  struct Cipher;
  std::shared_ptr<Cipher> cipher_;
};

// Returns whether each cipher gives a known result. A wrong one would lose every document.
bool CipherPassesSelfTest();

}  // namespace stele

#endif  // STELE_NATIVE_GCM_H_
