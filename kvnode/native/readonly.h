// An Env in which LevelDB opens a database without changing its files, as on a full disk.
//
// LevelDB has no read-only mode. On opening, it turns its logs into tables and writes a new
// MANIFEST. This Env keeps those new files in memory, and ignores renames and removals. Once the
// database is open every write fails, which also stops compactions.

#ifndef STELE_NATIVE_READONLY_H_
#define STELE_NATIVE_READONLY_H_

#include <leveldb/env.h>

#include <algorithm>
#include <atomic>
#include <map>
#include <memory>
#include <mutex>
#include <string>

namespace stele {

class ReadOnlyEnv final : public leveldb::EnvWrapper {
  using Slice = leveldb::Slice;
  using Status = leveldb::Status;
  using Content = std::shared_ptr<std::string>;

 public:
  using leveldb::EnvWrapper::EnvWrapper;

  // Makes every later write fail. Otherwise it would be acknowledged, and never reach the disk.
  void Opened() { is_open_ = true; }

  Status NewWritableFile(const std::string& name, leveldb::WritableFile** file) override {
    const std::lock_guard<std::mutex> lock(mutex_);
    *file = new Writable(this, files_[name] = std::make_shared<std::string>());
    return Status::OK();
  }

  Status NewRandomAccessFile(const std::string& name, leveldb::RandomAccessFile** file) override {
    const std::lock_guard<std::mutex> lock(mutex_);
    const auto found = files_.find(name);
    if (found == files_.end()) return target()->NewRandomAccessFile(name, file);
    *file = new Readable(found->second);
    return Status::OK();
  }

  Status RemoveFile(const std::string&) override { return Status::OK(); }
  Status RenameFile(const std::string&, const std::string&) override { return Status::OK(); }
  // LevelDB works without its info log.
  Status NewLogger(const std::string&, leveldb::Logger**) override { return Rejected(); }

 private:
  static Status Rejected() { return Status::NotSupported("the database is open read-only"); }

  class Writable final : public leveldb::WritableFile {
   public:
    Writable(const ReadOnlyEnv* env, Content content) : env_(env), content_(std::move(content)) {}

    Status Append(const Slice& data) override {
      if (env_->is_open_) return Rejected();
      content_->append(data.data(), data.size());
      return Status::OK();
    }
    Status Close() override { return Status::OK(); }
    Status Flush() override { return Status::OK(); }
    Status Sync() override { return Status::OK(); }

   private:
    const ReadOnlyEnv* const env_;
    const Content content_;
  };

  // LevelDB reads a table only after it has written all of it.
  class Readable final : public leveldb::RandomAccessFile {
   public:
    explicit Readable(Content content) : content_(std::move(content)) {}

    Status Read(uint64_t offset, size_t size, Slice* result, char*) const override {
      if (offset > content_->size()) return Status::IOError("read past the end of a table");
      *result = Slice(content_->data() + offset, std::min(size, content_->size() - offset));
      return Status::OK();
    }

   private:
    const Content content_;
  };

  std::atomic<bool> is_open_{false};
  std::mutex mutex_;
  std::map<std::string, Content> files_;
};

}  // namespace stele

#endif  // STELE_NATIVE_READONLY_H_
