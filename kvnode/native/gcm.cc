#include "gcm.h"

#include <openssl/crypto.h>
#include <openssl/err.h>
#include <openssl/evp.h>

#include <algorithm>
#include <climits>
#include <memory>
#include <stdexcept>
#include <string>

namespace stele {
namespace {

using leveldb::Slice;
using Byte = unsigned char;
using Context = std::unique_ptr<EVP_CIPHER_CTX, decltype(&EVP_CIPHER_CTX_free)>;

constexpr std::array<Byte, 12> kNonce{};
constexpr std::array<Byte, sizeof(ContentKey)> kBlankKey{};

const Byte* BytesOf(const char* text) { return reinterpret_cast<const Byte*>(text); }
Byte* BytesOf(char* text) { return reinterpret_cast<Byte*>(text); }

void Require(bool succeeded) {
  if (succeeded) return;
  // Python's ssl module may share this thread's queue of errors.
  ERR_clear_error();
  throw std::runtime_error("OpenSSL failed to run AES");
}

// The library context is private, so no configuration file and no other user of OpenSSL in this
// process can change a cipher. Neither is ever freed, because threads may outlive `main`.
OSSL_LIB_CTX* NewLibrary() {
#ifndef STELE_SHARED_OPENSSL
  // The system's configuration may name modules that were built for another copy of the library.
  // A shared copy is also Python's, which needs that configuration.
  Require(OPENSSL_init_crypto(OPENSSL_INIT_NO_LOAD_CONFIG | OPENSSL_INIT_NO_ATEXIT, nullptr) == 1);
#endif
  OSSL_LIB_CTX* const library = OSSL_LIB_CTX_new();
  Require(library != nullptr);
  return library;
}

const EVP_CIPHER* FetchCipher(const char* name) {
  static OSSL_LIB_CTX* const library = NewLibrary();
  const EVP_CIPHER* const cipher = EVP_CIPHER_fetch(library, name, nullptr);
  Require(cipher != nullptr);
  return cipher;
}

// Creating a context takes longer than sealing a row, and takes locks. So each thread keeps one.
template <typename Key>
EVP_CIPHER_CTX* ContextOfThread() {
  thread_local const Context context = [] {
    static const EVP_CIPHER* const cipher =
        FetchCipher(sizeof(Key) == sizeof(Secret) ? "AES-128-GCM" : "AES-256-GCM");
    Context created(EVP_CIPHER_CTX_new(), EVP_CIPHER_CTX_free);
    Require(created != nullptr &&
            EVP_CipherInit_ex2(created.get(), cipher, nullptr, nullptr, 1, nullptr) == 1);
    return created;
  }();
  return context.get();
}

// One pass over one message.
class Gcm {
 public:
  template <typename Key>
  Gcm(const Key& secret, const Slice& associated, bool encrypts)
      : context_(ContextOfThread<Key>()) {
    Require(EVP_CipherInit_ex2(context_, nullptr, BytesOf(secret.data()), kNonce.data(), encrypts,
                               nullptr) == 1);
    Apply(associated, nullptr);
  }

  // An idle thread would otherwise keep its last key in memory, long after that was destroyed.
  ~Gcm() { EVP_CipherInit_ex2(context_, nullptr, kBlankKey.data(), nullptr, -1, nullptr); }

  void Apply(const Slice& from, Byte* to) {
    int size;
    Require(from.size() <= INT_MAX && EVP_CipherUpdate(context_, to, &size, BytesOf(from.data()),
                                                       static_cast<int>(from.size())) == 1);
  }

  void WriteTag(Byte* tag) {
    Require(Finish() && EVP_CIPHER_CTX_ctrl(context_, EVP_CTRL_AEAD_GET_TAG, kTagBytes, tag) == 1);
  }

  bool HasTag(const Byte* tag) {
    Require(EVP_CIPHER_CTX_ctrl(context_, EVP_CTRL_AEAD_SET_TAG, kTagBytes,
                                const_cast<Byte*>(tag)) == 1);
    if (Finish()) return true;
    ERR_clear_error();
    return false;
  }

 private:
  bool Finish() {
    Byte unused[EVP_MAX_BLOCK_LENGTH];
    int size;
    return EVP_CipherFinal_ex(context_, unused, &size) == 1;
  }

  EVP_CIPHER_CTX* const context_;
};

// Returns whether GCM gives a known tag, which depends on the whole ciphertext, and checks it.
template <typename Key>
bool GcmPassesSelfTest(const char* tag) {
  const Key secret{'s', 'e', 'c', 'r', 'e', 't'};
  const std::string plaintext(1001, 'x');
  std::string encrypted(plaintext.size() + kTagBytes, 0), decrypted(plaintext.size(), 0);
  Encrypt(secret, "row", plaintext, encrypted.data());
  return Slice(&encrypted[plaintext.size()], kTagBytes) == Slice(tag, kTagBytes) &&
         !Decrypt(secret, "other row", encrypted, decrypted.data()) &&
         Decrypt(secret, "row", encrypted, decrypted.data()) && decrypted == plaintext;
}

}  // namespace

template <typename Key>
void Encrypt(const Key& secret, const Slice& associated, const Slice& plaintext, char* to) {
  Gcm gcm(secret, associated, true);
  gcm.Apply(plaintext, BytesOf(to));
  gcm.WriteTag(BytesOf(to + plaintext.size()));
}

template <typename Key>
bool Decrypt(const Key& secret, const Slice& associated, const Slice& encrypted, char* to) {
  if (encrypted.size() < kTagBytes) return false;
  const Slice ciphertext(encrypted.data(), encrypted.size() - kTagBytes);
  Gcm gcm(secret, associated, false);
  gcm.Apply(ciphertext, BytesOf(to));
  return gcm.HasTag(BytesOf(encrypted.data() + ciphertext.size()));
}

template void Encrypt(const Secret&, const Slice&, const Slice&, char*);
template void Encrypt(const ContentKey&, const Slice&, const Slice&, char*);
template bool Decrypt(const Secret&, const Slice&, const Slice&, char*);
template bool Decrypt(const ContentKey&, const Slice&, const Slice&, char*);

struct Unwrapper::Cipher {
  const Context context{EVP_CIPHER_CTX_new(), EVP_CIPHER_CTX_free};
};

Unwrapper::Unwrapper(const char* wrapping_key) {
  if (std::count(wrapping_key, wrapping_key + kKeyBytes, 0) == kKeyBytes) return;
  static const EVP_CIPHER* const aes = FetchCipher("AES-256-ECB");
  cipher_ = std::make_shared<Cipher>();
  EVP_CIPHER_CTX* const context = cipher_->context.get();
  Require(context != nullptr &&
          EVP_CipherInit_ex2(context, aes, BytesOf(wrapping_key), nullptr, 1, nullptr) == 1);
}

Secret Unwrapper::Unwrap(const Secret& slot) const {
  if (cipher_ == nullptr) return slot;
  // OpenSSL asks for the space of one more block, although it encrypts a complete block at once.
  Byte block[2 * sizeof(Secret)];
  int size;
  Require(EVP_CipherUpdate(cipher_->context.get(), block, &size, BytesOf(slot.data()),
                           sizeof slot) == 1 &&
          size == sizeof slot);
  Secret secret;
  std::copy_n(block, secret.size(), secret.begin());
  return secret;
}

bool CipherPassesSelfTest() try {
  // The results were computed with Python's `cryptography`.
  const char* const tag_128 = "\x12\x8a\x04\x2c\x1b\x99\x38\xc7\xae\xb2\xd3\x13\x8c\x8e\x00\xd4";
  const char* const tag_256 = "\x46\xcd\x6b\x8d\xe1\xa2\xc4\x4d\x71\x63\x03\xe4\x54\xef\x81\xe4";
  const Slice block("\xa4\x84\x50\xb4\x2c\x6f\xaf\x09\xc0\xa6\x58\x35\x0a\xc3\xf1\xef", 16);
  const std::string wrapping_key(Unwrapper::kKeyBytes, 'x');
  const Secret unwrapped = Unwrapper(wrapping_key.data()).Unwrap({'s', 'e', 'c', 'r', 'e', 't'});
  return Slice(unwrapped.data(), unwrapped.size()) == block && GcmPassesSelfTest<Secret>(tag_128) &&
         GcmPassesSelfTest<ContentKey>(tag_256);
} catch (const std::exception&) {
  return false;
}

}  // namespace stele
