// LevelDB's surroundings, with a clock that only counts.

#include "../../kvnode/native/env.h"

#include <leveldb/write_batch.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <functional>
#include <future>
#include <memory>
#include <string>
#include <vector>

namespace {

using leveldb::Status;

constexpr size_t kMegabyte = 1 << 20;

void Check(bool is_true, const char* promise) {
  if (is_true) return;
  std::fprintf(stderr, "broken: %s\n", promise);
  std::exit(1);
}

// Real files. Time passes only while somebody sleeps.
class Machine final : public leveldb::EnvWrapper {
 public:
  Machine() : leveldb::EnvWrapper(leveldb::Env::Default()) {}

  uint64_t NowMicros() override { return now_micros; }
  void SleepForMicroseconds(int micros) override {
    now_micros += static_cast<uint64_t>(micros);
    sleeps.push_back(micros);
    file_bytes.push_back(SizeOf(watched));
  }
  Status NewWritableFile(const std::string& name, leveldb::WritableFile** file) override;

  static off_t SizeOf(int file) {
    struct stat about;
    return file >= 0 && fstat(file, &about) == 0 ? about.st_size : 0;
  }

  uint64_t now_micros = 1'000'000'000;
  std::vector<int> sleeps;
  int syncs = 0;
  // A file whose size is noted during each sleep.
  int watched = -1;
  std::vector<off_t> file_bytes;
};

class CountedFile final : public leveldb::WritableFile {
 public:
  CountedFile(Machine* machine, leveldb::WritableFile* file) : machine_(machine), file_(file) {}
  Status Append(const leveldb::Slice& data) override { return file_->Append(data); }
  Status Close() override { return file_->Close(); }
  Status Flush() override { return file_->Flush(); }
  Status Sync() override {
    machine_->syncs++;
    return file_->Sync();
  }

 private:
  Machine* const machine_;
  const std::unique_ptr<leveldb::WritableFile> file_;
};

Status Machine::NewWritableFile(const std::string& name, leveldb::WritableFile** file) {
  Status status = target()->NewWritableFile(name, file);
  if (status.ok()) *file = new CountedFile(this, *file);
  return status;
}

// A database of which only the number of unsorted tables is known.
class Level0 final : public leveldb::DB {
 public:
  explicit Level0(std::string tables) : tables_(std::move(tables)) {}
  bool GetProperty(const leveldb::Slice& name, std::string* value) override {
    *value = tables_;
    return name == "leveldb.num-files-at-level0";
  }

  Status Put(const leveldb::WriteOptions&, const leveldb::Slice&, const leveldb::Slice&) override {
    return Status::OK();
  }
  Status Delete(const leveldb::WriteOptions&, const leveldb::Slice&) override {
    return Status::OK();
  }
  Status Write(const leveldb::WriteOptions&, leveldb::WriteBatch*) override {
    during_write();
    return Status::OK();
  }
  Status Get(const leveldb::ReadOptions&, const leveldb::Slice&, std::string*) override {
    return Status::OK();
  }
  leveldb::Iterator* NewIterator(const leveldb::ReadOptions&) override { return nullptr; }
  const leveldb::Snapshot* GetSnapshot() override { return nullptr; }
  void ReleaseSnapshot(const leveldb::Snapshot*) override {}
  void GetApproximateSizes(const leveldb::Range*, int, uint64_t*) override {}
  void CompactRange(const leveldb::Slice*, const leveldb::Slice*) override {}

  std::function<void()> during_write = [] {};

 private:
  const std::string tables_;
};

void WriteFile(leveldb::Env* env, const std::string& name, size_t megabytes) {
  leveldb::WritableFile* file;
  Check(env->NewWritableFile(name, &file).ok(), "a file can be written");
  const std::string some(4096, 'x');
  for (size_t bytes = 0; bytes < megabytes * kMegabyte; bytes += some.size()) {
    Check(file->Append(some).ok() && file->Flush().ok(), "a file takes what it is given");
  }
  Check(file->Close().ok(), "a file can be closed");
  delete file;
}

void TestPace() {
  stele::Pace pace;
  uint64_t now = 1'000'000'000;
  Check(pace.Written(kMegabyte, 0, now) == 0, "the time before the first table counts");
  Check(pace.Written(3'000'000, 0, now) == 100'000, "3 MB take 0.1 s");
  now += 100'000;
  Check(pace.Written(0, 0, now) == 0, "after that there is no rest");
  Check(pace.Written(8'000'000, 1'000'000, now) == 0, "each byte of the log allows eight");
  now += 60'000'000;
  pace.Written(0, 1'000'000, now);
  Check(pace.Written(3'000'000, 1'000'000, now) == 100'000, "a pause allows no burst");
}

void TestTablesAreWrittenInPieces(const std::string& directory) {
  Machine machine;
  stele::Env env(&machine);
  Level0 database("5"), behind("6");
  WriteFile(&env, directory + "/1.ldb", 4);
  Check(machine.syncs == 16, "the disk gets a table in pieces of 256 KB");
  Check(machine.sleeps.empty(), "nothing rests while the database is opened");
  env.Opened(&database);
  const uint64_t began = machine.now_micros;
  WriteFile(&env, directory + "/2.ldb", 30);
  const uint64_t took = machine.now_micros - began;
  Check(took > 900'000 && took < 1'100'000, "30 MB take a second");
  WriteFile(&env, directory + "/3.log", 30);
  Check(machine.now_micros - began == took, "logs are written at once");
  env.Opened(&behind);
  const int syncs = machine.syncs;
  WriteFile(&env, directory + "/4.ldb", 30);
  Check(machine.syncs == syncs, "LevelDB gets on without pieces while it is behind");
  env.Closing();
  WriteFile(&env, directory + "/5.ldb", 30);
  Check(machine.now_micros - began == took, "nothing rests when LevelDB is behind, or closed");
}

void TestThrottleYieldsToWaiters(const std::string& directory) {
  Machine machine;
  stele::Env env(&machine);
  Level0 database("0");
  env.Opened(&database);
  const std::string name = directory + "/8.ldb";
  const auto is_throttled = [&] {
    machine.sleeps.clear();
    machine.syncs = 0;
    WriteFile(&env, name, 5);
    Check(env.RemoveFile(name).ok(), "a table can be removed");
    return !machine.sleeps.empty() || machine.syncs > 0;
  };
  env.Commit(&database, {}, nullptr);
  Check(is_throttled(), "a commit that has returned waits no longer");
  database.during_write = [&] {
    Check(!is_throttled(), "nothing is throttled while a commit waits");
    WriteFile(&env, directory + "/9.log", 1);
    Check(is_throttled(), "a commit that has reached the log waits no longer");
  };
  env.Commit(&database, {}, nullptr);
  env.Closing();
  Check(!is_throttled(), "nothing is throttled during a shutdown");
}

void TestPriorityReturnsForWaiters(const std::string& directory) {
  struct Job {
    stele::Env env{leveldb::Env::Default()};
    std::string table;
    int nice_before = 0, nice_after = 0;
    std::promise<void> done;
  };
  // LevelDB's thread cannot be joined, so it may still be inside set_value when this returns.
  static Job* const job = new Job;
  job->table = directory + "/10.ldb";
  job->env.Schedule(
      [](void*) {
        job->nice_before = getpriority(PRIO_PROCESS, 0);
        job->env.Closing();
        WriteFile(&job->env, job->table, 1);
        job->nice_after = getpriority(PRIO_PROCESS, 0);
        job->done.set_value();
      },
      nullptr);
  job->done.get_future().wait();
  const int normal = getpriority(PRIO_PROCESS, 0);
  Check(job->nice_after == normal, "LevelDB's thread has the normal priority during a shutdown");
  if (setpriority(PRIO_PROCESS, 0, normal - 1) == 0) {
    Check(job->nice_before == std::min(normal + 10, 19), "otherwise its priority is low");
  }
}

void TestLogsHaveRoom(const std::string& directory) {
  stele::Env env(leveldb::Env::Default());
  const std::string name = directory + "/7.log";
  leveldb::WritableFile* file;
  Check(env.NewWritableFile(name, &file).ok(), "a log can be written");
  uint64_t bytes = 0, later_bytes = 0;
  Check(file->Append("one").ok() && file->Flush().ok() && file->Sync().ok() &&
            env.GetFileSize(name, &bytes).ok() && bytes > kMegabyte / 8,
        "a log that was synced has room");
  Check(file->Append("two").ok() && file->Flush().ok() && file->Sync().ok() &&
            env.GetFileSize(name, &later_bytes).ok() && later_bytes == bytes,
        "a log does not grow while it has room");
  delete file;
  std::string content;
  Check(leveldb::ReadFileToString(&env, name, &content).ok() && content == "onetwo",
        "a log that is closed has what was written and nothing else");
}

void TestOnlySmallCommitsPreallocate(const std::string& directory) {
  Machine machine;
  stele::Env env(&machine);
  const std::string name = directory + "/12.log";
  leveldb::WritableFile* file;
  Check(env.NewWritableFile(name, &file).ok(), "a log can be written");
  const auto size_after = [&](size_t commit_bytes) {
    const int syncs = machine.syncs;
    uint64_t bytes = 0;
    Check(file->Append(std::string(commit_bytes, 'x')).ok() && file->Flush().ok() &&
              file->Sync().ok() && env.GetFileSize(name, &bytes).ok() && machine.syncs == syncs + 1,
          "each commit is synced once");
    return bytes;
  };
  constexpr size_t kSmall = 32 * 1024, kZeros = 256 * 1024;
  Check(size_after(kSmall + 1) == kSmall + 1, "a large commit preallocates nothing");
  const uint64_t preallocated = 2 * kSmall + 1 + kZeros;
  Check(size_after(kSmall) == preallocated, "a small commit after it does");
  Check(size_after(kZeros - 1) == preallocated && size_after(1) == preallocated,
        "the zeros are used to the last byte");
  Check(size_after(1) == preallocated + 1 + kZeros, "then there are new ones");
  delete file;
}

void TestTablesAreSyncedAndFilesClosed(const std::string& directory) {
  Machine machine;
  stele::Env env(&machine);
  const auto open_files = [&env] {
    std::vector<std::string> names;
    env.GetChildren("/proc/self/fd", &names);
    return names.size();
  };
  const size_t before = open_files();
  for (const std::string& name : {directory + "/13.ldb", directory + "/14.log"}) {
    leveldb::WritableFile* file;
    machine.syncs = 0;
    Check(env.NewWritableFile(name, &file).ok() && file->Append("x").ok() && file->Sync().ok() &&
              machine.syncs == 1 && file->Close().ok(),
          "a sync reaches the file");
    delete file;
    Check(env.RemoveFile(name).ok(), "a file can be removed");
  }
  Check(open_files() == before, "no file stays open");
  leveldb::WritableFile* file;
  Check(!env.NewWritableFile(directory + "/none/15.log", &file).ok() && file == nullptr,
        "a file that cannot be created is an error");
}

// A limit on file sizes makes overwriting fail, as a full copy-on-write file system does.
void TestFailedRecordIsTruncated(const std::string& directory) {
  stele::Env env(leveldb::Env::Default());
  const std::string name = directory + "/11.log";
  leveldb::WritableFile* file;
  Check(env.NewWritableFile(name, &file).ok() && file->Append("one").ok() && file->Flush().ok() &&
            file->Sync().ok(),
        "a log can be written");
  rlimit limit;
  getrlimit(RLIMIT_FSIZE, &limit);
  const rlimit small{5, limit.rlim_max};
  std::signal(SIGXFSZ, SIG_IGN);
  setrlimit(RLIMIT_FSIZE, &small);
  const bool is_written = file->Append("second").ok() && file->Flush().ok();
  setrlimit(RLIMIT_FSIZE, &limit);
  Check(!is_written, "a write that fails halfway is reported");
  delete file;
  std::string content;
  Check(leveldb::ReadFileToString(&env, name, &content).ok() && content == "one",
        "a closed log ends with its last complete record");
}

void TestRemovedFilesAreFreedInSteps(const std::string& directory) {
  Machine machine;
  stele::Env env(&machine);
  Level0 database("0");
  env.Opened(&database);
  const std::string name = directory + "/6.log", other = directory + "/backup";
  WriteFile(&env, name, 10);
  Check(link(name.c_str(), other.c_str()) == 0, "a file can have two names");
  Check(env.RemoveFile(name).ok() && !env.FileExists(name), "a removed file is gone");
  uint64_t bytes = 0;
  Check(env.GetFileSize(other, &bytes).ok() && bytes == 10 * kMegabyte && machine.sleeps.empty(),
        "a file that has another name stays whole");
  std::FILE* opened = std::fopen(other.c_str(), "r");
  machine.watched = fileno(opened);
  Check(env.RemoveFile(other).ok(), "its last name can be removed");
  Check(machine.file_bytes == std::vector<off_t>{6 * kMegabyte, 2 * kMegabyte},
        "4 MB are freed at a time");
  std::fclose(opened);
  Check(env.RemoveFile(name).IsNotFound(), "what is not there is not removed");
}

}  // namespace

int main(int, char** arguments) {
  const std::string directory = arguments[1];
  const int nice = getpriority(PRIO_PROCESS, 0);
  TestPace();
  TestTablesAreWrittenInPieces(directory);
  TestThrottleYieldsToWaiters(directory);
  TestLogsHaveRoom(directory);
  TestOnlySmallCommitsPreallocate(directory);
  TestTablesAreSyncedAndFilesClosed(directory);
  TestFailedRecordIsTruncated(directory);
  TestRemovedFilesAreFreedInSteps(directory);
  Check(getpriority(PRIO_PROCESS, 0) == nice, "other threads keep their priority");
  TestPriorityReturnsForWaiters(directory);
  // LevelDB's default Env must not be destroyed while its thread runs.
  std::_Exit(0);
}
