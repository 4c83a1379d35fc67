// A shared OpenSSL is used through EVP. With a static OpenSSL, EVP would triple the size of the
// core, so its GCM mode (modes.h) is combined with its AES functions directly.

#include "gcm.h"

#define OPENSSL_SUPPRESS_DEPRECATED
#include <openssl/aes.h>
#include <openssl/crypto.h>
#include <openssl/evp.h>
#include <openssl/modes.h>
#include <sys/auxv.h>

#include <climits>
#include <cstdlib>
#include <memory>
#include <stdexcept>
#include <string>

namespace stele {
namespace {

using leveldb::Slice;
using Byte = unsigned char;

constexpr std::array<Byte, 12> kNonce{};

const Byte* BytesOf(const char* text) { return reinterpret_cast<const Byte*>(text); }
Byte* BytesOf(char* text) { return reinterpret_cast<Byte*>(text); }

void Require(bool succeeded) {
  if (!succeeded) throw std::runtime_error("OpenSSL failed to run AES-GCM");
}

}  // namespace

#ifdef STELE_SHARED_OPENSSL

namespace {

// One pass over one message.
class Gcm {
 public:
  Gcm(const Secret& secret, const Slice& associated, bool encrypts) {
    Require(context_ != nullptr &&
            EVP_CipherInit_ex(context_.get(), EVP_aes_128_gcm(), nullptr, BytesOf(secret.data()),
                              kNonce.data(), encrypts) == 1);
    Apply(associated, nullptr);
  }

  void Apply(const Slice& from, Byte* to) {
    int size;
    Require(from.size() <= INT_MAX &&
            EVP_CipherUpdate(context_.get(), to, &size, BytesOf(from.data()),
                             static_cast<int>(from.size())) == 1);
  }

  void WriteTag(Byte* tag) {
    Require(Finish() &&
            EVP_CIPHER_CTX_ctrl(context_.get(), EVP_CTRL_GCM_GET_TAG, kTagBytes, tag) == 1);
  }

  bool HasTag(const Byte* tag) {
    Require(EVP_CIPHER_CTX_ctrl(context_.get(), EVP_CTRL_GCM_SET_TAG, kTagBytes,
                                const_cast<Byte*>(tag)) == 1);
    return Finish();
  }

 private:
  bool Finish() {
    Byte unused[EVP_MAX_BLOCK_LENGTH];
    int size;
    return EVP_CipherFinal_ex(context_.get(), unused, &size) == 1;
  }

  const std::unique_ptr<EVP_CIPHER_CTX, decltype(&EVP_CIPHER_CTX_free)> context_{
      EVP_CIPHER_CTX_new(), EVP_CIPHER_CTX_free};
};

}  // namespace

#else

extern "C" {

// The GCM mode allocates its context with these. OpenSSL's own versions report errors, which links
// in most of the library. If something else links them in, they replace these.
__attribute__((weak)) void* CRYPTO_malloc(size_t size, const char*, int) {
  return std::malloc(size);
}
__attribute__((weak)) void CRYPTO_clear_free(void* memory, size_t size, const char*, int) {
  if (memory != nullptr) OPENSSL_cleanse(memory, size);
  std::free(memory);
}

// OpenSSL's functions for the processor's AES instructions. Only its internal headers declare them
// (crypto/aes_platform.h), so CipherPassesSelfTest checks that they behave as expected.
using SetKeyFunction = int(const Byte* secret, int bits, AES_KEY* schedule);
using BlockFunction = void(const Byte* from, Byte* to, const void* schedule);
using CounterFunction = void(const Byte* from, Byte* to, size_t blocks, const void* schedule,
                             const Byte* counter);
SetKeyFunction aesni_set_encrypt_key, aes_v8_set_encrypt_key;
BlockFunction aesni_encrypt, aes_v8_encrypt;
CounterFunction aesni_ctr32_encrypt_blocks, aes_v8_ctr32_encrypt_blocks;

}  // extern "C"

namespace {

struct Aes {
  SetKeyFunction* set_key;
  BlockFunction* encrypt_block;
  // Null if there is no faster way than one block at a time.
  CounterFunction* encrypt_counters;
};

Aes FastestAes() {
#if defined(__x86_64__)
  if (__builtin_cpu_supports("aes")) {
    return {aesni_set_encrypt_key, aesni_encrypt, aesni_ctr32_encrypt_blocks};
  }
#elif defined(__aarch64__)
  if ((getauxval(AT_HWCAP) & (1 << 3)) != 0) {  // HWCAP_AES
    return {aes_v8_set_encrypt_key, aes_v8_encrypt, aes_v8_ctr32_encrypt_blocks};
  }
#endif
  const auto encrypt_block = [](const Byte* from, Byte* to, const void* schedule) {
    AES_encrypt(from, to, static_cast<const AES_KEY*>(schedule));
  };
  return {AES_set_encrypt_key, encrypt_block, nullptr};
}

// One pass over one message.
class Gcm {
 public:
  Gcm(const Secret& secret, const Slice& associated, bool encrypts) : encrypts_(encrypts) {
    Require(Functions().set_key(BytesOf(secret.data()), CHAR_BIT * sizeof secret, &schedule_) == 0);
    context_.reset(CRYPTO_gcm128_new(&schedule_, Functions().encrypt_block));
    Require(context_ != nullptr);
    CRYPTO_gcm128_setiv(context_.get(), kNonce.data(), kNonce.size());
    Require(CRYPTO_gcm128_aad(context_.get(), BytesOf(associated.data()), associated.size()) == 0);
  }
  ~Gcm() { OPENSSL_cleanse(&schedule_, sizeof schedule_); }

  void Apply(const Slice& from, Byte* to) {
    if (CounterFunction* const counters = Functions().encrypt_counters) {
      const auto apply = encrypts_ ? CRYPTO_gcm128_encrypt_ctr32 : CRYPTO_gcm128_decrypt_ctr32;
      Require(apply(context_.get(), BytesOf(from.data()), to, from.size(), counters) == 0);
    } else {
      const auto apply = encrypts_ ? CRYPTO_gcm128_encrypt : CRYPTO_gcm128_decrypt;
      Require(apply(context_.get(), BytesOf(from.data()), to, from.size()) == 0);
    }
  }

  void WriteTag(Byte* tag) { CRYPTO_gcm128_tag(context_.get(), tag, kTagBytes); }
  bool HasTag(const Byte* tag) { return CRYPTO_gcm128_finish(context_.get(), tag, kTagBytes) == 0; }

 private:
  static const Aes& Functions() {
    static const Aes aes = FastestAes();
    return aes;
  }

  const bool encrypts_;
  AES_KEY schedule_;
  std::unique_ptr<GCM128_CONTEXT, decltype(&CRYPTO_gcm128_release)> context_{nullptr,
                                                                             CRYPTO_gcm128_release};
};

}  // namespace

#endif

void Encrypt(const Secret& secret, const Slice& associated, const Slice& plaintext, char* to) {
  Gcm gcm(secret, associated, true);
  gcm.Apply(plaintext, BytesOf(to));
  gcm.WriteTag(BytesOf(to + plaintext.size()));
}

bool Decrypt(const Secret& secret, const Slice& associated, const Slice& encrypted, char* to) {
  if (encrypted.size() < kTagBytes) return false;
  const Slice ciphertext(encrypted.data(), encrypted.size() - kTagBytes);
  Gcm gcm(secret, associated, false);
  gcm.Apply(ciphertext, BytesOf(to));
  return gcm.HasTag(BytesOf(encrypted.data() + ciphertext.size()));
}

bool CipherPassesSelfTest() try {
  // The tag depends on the whole ciphertext. It was computed with Python's `cryptography`.
  const Slice tag("\x12\x8a\x04\x2c\x1b\x99\x38\xc7\xae\xb2\xd3\x13\x8c\x8e\x00\xd4", kTagBytes);
  const Secret secret{'s', 'e', 'c', 'r', 'e', 't'};
  const std::string plaintext(1001, 'x');
  std::string encrypted(plaintext.size() + kTagBytes, 0), decrypted(plaintext.size(), 0);
  Encrypt(secret, "row", plaintext, encrypted.data());
  return Slice(&encrypted[plaintext.size()], kTagBytes) == tag &&
         !Decrypt(secret, "other row", encrypted, decrypted.data()) &&
         Decrypt(secret, "row", encrypted, decrypted.data()) && decrypted == plaintext;
} catch (const std::exception&) {
  return false;
}

}  // namespace stele
