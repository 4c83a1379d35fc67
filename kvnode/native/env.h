// A leveldb::Env that throttles compactions, so that requests get the disk and the CPU.
//
// By default LevelDB writes a table as fast as it can, and syncs all of it at the end. The commits
// of every process on that disk then wait for tens of milliseconds.
//
// 1. A table is written in pieces, and LevelDB's thread syncs each piece. Syncing from another
//    thread would not slow it down, because the kernel would still accept all of its writes.
// 2. The thread sleeps between pieces (pace.h), except while the database is being opened.
// 3. The throttle yields to whoever waits for LevelDB's thread: a commit that needs a new write
//    buffer, or a shutdown. It also yields while LevelDB is behind: eight unsorted tables slow
//    writes down, and twelve stop them. The thread then works without pieces, sleeps or rule 5.
// 4. A removed file is truncated in steps. LevelDB 1.23 releases its mutex during a removal.
// 5. LevelDB's thread has a lower priority than the event loop, if it is allowed to raise it again.
// 6. While commits are small, the log is preallocated with zeros. To sync a growing file, the
//    kernel must also allocate blocks and write the new size, which doubled the time and CPU of a
//    commit. On a full copy-on-write file system, a write over these zeros can fail halfway. The
//    log is then truncated before that record when it is closed.
// 7. LevelDB's MANIFEST and LOG would grow until the database is reopened. So the MANIFEST is
//    compacted (manifest.h), and LOG, which only describes compactions, is emptied regularly.
//
// No sync of LevelDB is dropped or delayed, and closed tables and write-ahead logs have the same
// content as without this.

#ifndef STELE_NATIVE_ENV_H_
#define STELE_NATIVE_ENV_H_

#include <leveldb/db.h>
#include <leveldb/env.h>

#include <atomic>
#include <string>

#include "pace.h"

namespace stele {

class Env final : public leveldb::EnvWrapper {
 public:
  using leveldb::EnvWrapper::EnvWrapper;

  // Starts the throttle. `database` is the one that was opened with this Env.
  void Opened(leveldb::DB* database) { database_ = database; }

  // Ends the throttle permanently. Must be called before the database is deleted.
  void Closing() {
    is_closing_ = true;
    database_ = nullptr;
  }

  // Writes a batch. The throttle yields until the batch reaches the log. That takes microseconds,
  // unless LevelDB holds the batch back until its thread has flushed the previous write buffer.
  leveldb::Status Commit(leveldb::DB* database, const leveldb::WriteOptions& options,
                         leveldb::WriteBatch* changes) {
    SetCommitWaiting(true);
    const leveldb::Status status = database->Write(options, changes);
    SetCommitWaiting(false);
    return status;
  }

  leveldb::Status NewWritableFile(const std::string& name, leveldb::WritableFile** file) override;
  leveldb::Status NewLogger(const std::string& name, leveldb::Logger** logger) override;
  leveldb::Status RemoveFile(const std::string& name) override;
  void Schedule(void (*function)(void*), void* argument) override;

  // Records that the log has grown.
  void Logged(size_t bytes) {
    logged_bytes_ += bytes;
    SetCommitWaiting(false);
  }

  // Syncs a piece of a table, and then sleeps. LevelDB writes one table at a time.
  leveldb::Status EndPiece(leveldb::WritableFile* table, size_t bytes);

 private:
  void SetCommitWaiting(bool waits) { commit_waits_.store(waits, std::memory_order_relaxed); }

  // Returns whether the throttle must yield (rule 3), and sets the thread's priority accordingly.
  bool Yields();

  std::atomic<leveldb::DB*> database_{nullptr};
  std::atomic<bool> is_closing_{false}, commit_waits_{false};
  std::atomic<uint64_t> logged_bytes_{0};
  Pace pace_;
};

}  // namespace stele

#endif  // STELE_NATIVE_ENV_H_
