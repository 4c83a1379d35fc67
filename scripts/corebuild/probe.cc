// A toolchain that can compile, link and load this file can build the core.

#include <Python.h>
#include <leveldb/db.h>
#include <leveldb/env.h>
#include <openssl/evp.h>

#include <charconv>

// The core overrides Env::RemoveFile, which older versions do not have.
static_assert(leveldb::kMajorVersion * 100 + leveldb::kMinorVersion >= 123,
              "the core needs LevelDB 1.23 or later");

extern "C" __attribute__((visibility("default"))) bool probe(char* text) {
  leveldb::EnvWrapper env(leveldb::Env::Default());
  leveldb::DB* database;
  // This needs OpenSSL 3.0, and the libraries that it depends on.
  std::to_chars(text, text + 1, EVP_CIPHER_fetch(OSSL_LIB_CTX_new(), text, nullptr) ? 1 : 0);
  return leveldb::DB::Open(leveldb::Options(), text, &database).ok();
}
