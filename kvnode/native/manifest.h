// A MANIFEST that is compacted while the database is open.
//
// LevelDB appends an edit to its MANIFEST for every compaction, and starts a new file only when the
// database is opened. Reopening would block reads for a time that grows with the database.
//
// 1. LevelDB's bytes are written and synced unchanged. Only after a sync may the file be replaced,
//    by one edit with the same effect as all of its edits.
// 2. The replacement is synced, and then renamed over the file. A crash leaves either version.
//    LevelDB's own file syncs the directory before the next edit, which makes the rename durable.
// 3. LevelDB's writer tracks its position within a block of 32 KiB. So the replacement is padded
//    to end at the same position.
// 4. If the file is invalid or the replacement can't be written, the file stays in use.
//
// Source: LevelDB 1.23, db/version_set.cc (LogAndApply, Recover), db/version_edit.cc,
// db/log_writer.cc, util/env_posix.cc (SyncDirIfManifest).

#ifndef STELE_NATIVE_MANIFEST_H_
#define STELE_NATIVE_MANIFEST_H_

#include <leveldb/env.h>

#include <memory>
#include <string>
#include <utility>

namespace stele {

class Manifest final : public leveldb::WritableFile {
 public:
  // `file` is the new, empty file called `name`, which `env` has opened.
  Manifest(leveldb::Env* env, std::string name, leveldb::WritableFile* file)
      : env_(env), name_(std::move(name)), file_(file) {}

  leveldb::Status Append(const leveldb::Slice& data) override {
    bytes_ += data.size();
    return file_->Append(data);
  }
  leveldb::Status Close() override { return file_->Close(); }
  leveldb::Status Flush() override { return file_->Flush(); }
  leveldb::Status Sync() override;

 private:
  // Returns whether the file was replaced, in which case `file_` must be reopened.
  bool Replace();

  leveldb::Env* const env_;
  const std::string name_;
  std::unique_ptr<leveldb::WritableFile> file_;
  size_t bytes_ = 0;
  // The size at which the file is compacted next; 0 before the first sync.
  size_t limit_bytes_ = 0;
};

}  // namespace stele

#endif  // STELE_NATIVE_MANIFEST_H_
