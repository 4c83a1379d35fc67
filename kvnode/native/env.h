// The surroundings in which LevelDB works: it leaves the disk and the processor to requests.
//
// Left alone, LevelDB writes a table as fast as it can, and hands all of it to the disk at the end.
// The commits of all that share the disk then wait for tens of milliseconds.
//
// 1. A table is written in pieces. LevelDB's thread waits for each until the disk has it. Nobody
//    else can have it wait: asked for the same from outside, the kernel still takes all at once.
// 2. Between pieces it rests, at a pace (pace.h), but not while the database is being opened.
// 3. The throttle yields to whoever waits for LevelDB's thread: a commit that needs a new write
//    buffer, or a shutdown. It also yields while LevelDB is behind: eight unsorted tables slow
//    writes down, and twelve stop them. The thread then works without pieces, rests or rule 5.
// 4. A file that was removed is freed in steps. LevelDB 1.23 lets go of its lock meanwhile.
// 5. LevelDB's thread has a lower priority than the event loop, if it may take its own back.
// 6. While commits are small, a log ends with zeros, over which the next ones are written. To sync
//    a file that grows, the kernel also has to find room for it and to write down its size. That
//    took as long as the rest, and as much processor time. On a full copy-on-write file system a
//    write over these zeros can fail halfway. The log is truncated before that record when closed.
//
// What LevelDB syncs, and when, stays as it is. Files have the same content once they are closed.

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

  // Begins to hold LevelDB back. `database` is what was opened with this Env.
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
  leveldb::Status RemoveFile(const std::string& name) override;
  void Schedule(void (*function)(void*), void* argument) override;

  // Notes that the log has grown.
  void Logged(size_t bytes) {
    logged_bytes_ += bytes;
    SetCommitWaiting(false);
  }

  // Waits for the disk and rests after a piece of a table. LevelDB writes one table at a time.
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
