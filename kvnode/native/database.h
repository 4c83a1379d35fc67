// An open database, and the Python classes for it: those of plyvel, as far as the engine uses them.

#ifndef STELE_NATIVE_DATABASE_H_
#define STELE_NATIVE_DATABASE_H_

#include <leveldb/cache.h>
#include <leveldb/db.h>
#include <leveldb/filter_policy.h>
#include <leveldb/write_batch.h>

#include <array>
#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <string>

#include "env.h"
#include "python.h"
#include "readonly.h"

namespace stele {

// LevelDB, and what it needs as long as it is open.
class Database : public std::enable_shared_from_this<Database> {
 public:
  ~Database() { env.Closing(); }

  // Reads the record under a key. Those that are read repeatedly are cached, because LevelDB looks
  // for a key in its buffers and in a table of each level, which takes as long as all else that the
  // core does for a read.
  leveldb::Status GetRecord(const std::string& key, std::string* record);

  // These do what LevelDB does, and all reads of a key and all writes have to come this way. An
  // exception in there leaves LevelDB's locks in any state, so it ends the process.
  leveldb::Status Get(const leveldb::ReadOptions& options, const leveldb::Slice& key,
                      std::string* value) noexcept {
    return leveldb->Get(options, key, value);
  }
  leveldb::Status Write(const leveldb::WriteOptions& options,
                        leveldb::WriteBatch* changes) noexcept;

  Env env{leveldb::Env::Default()};
  ReadOnlyEnv read_only_env{leveldb::Env::Default()};
  std::unique_ptr<const leveldb::FilterPolicy> filter;
  std::unique_ptr<leveldb::Cache> cache;
  std::unique_ptr<leveldb::DB> leveldb;

 private:
  // Returns whether a key was probably read recently, and notes that it was now.
  bool IsRepeated(const std::string& key);

  // Fingerprints of recent keys. A record that is read once bypasses the cache, where it would only
  // cost time and evict others.
  std::array<std::atomic<uint16_t>, 8192> fingerprints_{};
  const std::unique_ptr<leveldb::Cache> recent_{leveldb::NewLRUCache(4 << 20)};
  // Held to add and remove records there, and to count writes. What was read while one was under
  // way may be old, and is not kept.
  std::mutex mutex_;
  uint64_t writes_begun_ = 0, writes_ended_ = 0;
};

// Returns what an object of the class DB has open, or null after it has set an error.
Database* DatabaseOf(PyObject* database);

// Returns the exception that tells what LevelDB said, or None if all went well.
PyObject* ErrorOf(const leveldb::Status& status);

// Adds the classes DB, Error, IOError and CorruptionError to a module. Returns false after it has
// set an error.
bool AddDatabase(PyObject* module);

}  // namespace stele

#endif  // STELE_NATIVE_DATABASE_H_
