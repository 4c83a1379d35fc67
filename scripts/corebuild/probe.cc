// A toolchain that can compile, link and load this file can build the core.

#include <Python.h>
#include <leveldb/db.h>
#include <leveldb/env.h>
#include <openssl/sha.h>

#include <charconv>

// The core overrides Env::RemoveFile, which older versions do not have.
static_assert(leveldb::kMajorVersion * 100 + leveldb::kMinorVersion >= 123,
              "the core needs LevelDB 1.23 or later");

// A static OpenSSL must have been built with its assembly code: see kvnode/native/gcm.cc.
#if !defined(STELE_SHARED_OPENSSL) && defined(__x86_64__)
extern "C" void aesni_encrypt();
auto* encrypt_block = aesni_encrypt;
#elif !defined(STELE_SHARED_OPENSSL) && defined(__aarch64__)
extern "C" void aes_v8_encrypt();
auto* encrypt_block = aes_v8_encrypt;
#endif

extern "C" __attribute__((visibility("default"))) bool probe(SHA256_CTX* hash, char* text) {
  leveldb::EnvWrapper env(leveldb::Env::Default());
  leveldb::DB* database;
  std::to_chars(text, text + 1, SHA256_Init(hash));
  return leveldb::DB::Open(leveldb::Options(), text, &database).ok();
}
