// An open LevelDB database, and the subset of plyvel's Python classes that the engine uses.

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
#include "sealing.h"

namespace stele {

// A LevelDB database, and the objects that must live as long as it is open.
class Database : public std::enable_shared_from_this<Database> {
 public:
  ~Database() { env.Closing(); }

  // Reads the record under a key, and fails if it is sealed and either large or does not open.
  // Records that are read repeatedly are cached, because LevelDB searches its memtables and one
  // table per level, which takes as long as the rest of a native read.
  leveldb::Status GetRecord(const std::string& key, std::string* record);

  // All point reads and all writes must go through these wrappers. An exception inside LevelDB
  // leaves its locks in an unknown state, so it terminates the process.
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
  // The engine owns these descriptors, and keeps them open for as long as it reads the database.
  KeyFiles key_files{-1, -1};
  NodeKeys node_keys;

 private:
  leveldb::Status GetUncachedRecord(const std::string& key, std::string* record);

  // Returns whether a key was probably read recently, and records this read.
  bool IsRepeated(const std::string& key);

  // Fingerprints of recent keys. A record that is read once bypasses the cache, where it would only
  // cost time and evict others.
  std::array<std::atomic<uint16_t>, 8192> fingerprints_{};
  const std::unique_ptr<leveldb::Cache> recent_{leveldb::NewLRUCache(4 << 20)};
  // Guards changes to the cache, and the counts of writes. A record that was read during a write
  // may be stale, so it is not cached.
  std::mutex mutex_;
  uint64_t writes_started_ = 0, writes_finished_ = 0;
};

// Returns the open database of a DB object, or null after it has set an error.
Database* DatabaseOf(PyObject* database);

// Returns the Python exception for a LevelDB status, or None if the status is OK.
PyObject* ErrorOf(const leveldb::Status& status);

// Adds the classes DB, Error, IOError and CorruptionError to a module. Returns false after it has
// set an error.
bool AddDatabase(PyObject* module);

}  // namespace stele

#endif  // STELE_NATIVE_DATABASE_H_
