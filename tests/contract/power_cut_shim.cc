// Preloaded into a process, this library simulates power cuts without root or a block device.
//
// It keeps a copy of each file in $POWER_CUT_DATABASE as of the file's last fsync or fdatasync. A
// power cut is a new directory in $POWER_CUT_IMAGES that holds these copies under the files'
// current names, so all unsynced data is dropped. Names are durable at once, as in a journaling
// file system after any fsync.
//
// The power is cut during every sync, and whenever the process calls Acknowledge. The directory is
// named <sequence number>-<acknowledged commits>. For the file that is being synced it also holds
// <name>.unsynced, the content of which any sector may have reached the disk.

#include <dirent.h>
#include <fcntl.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <map>
#include <mutex>
#include <string>

namespace {

std::mutex mutex;
// The path of each file's synced copy, by inode.
std::map<ino_t, std::string> synced;
int sequence = 0, acknowledged = 0;

int Checked(long result) {
  if (result < 0) {
    std::perror("power_cut_shim");
    std::abort();
  }
  return static_cast<int>(result);
}

std::string NewPath(const char* suffix) {
  return std::getenv("POWER_CUT_IMAGES") + ("/" + std::to_string(sequence++)) + suffix;
}

int Create(const std::string& path) {
  return Checked(open(path.c_str(), O_WRONLY | O_CREAT, 0600));
}

std::string CopyOf(int file) {
  const std::string path = NewPath(".copy");
  // This descriptor stays open, so that no later file gets the same inode.
  const int from = Checked(open(("/proc/self/fd/" + std::to_string(file)).c_str(), O_RDONLY));
  const int to = Create(path);
  while (Checked(sendfile(to, from, nullptr, 1 << 30)) > 0) {
  }
  close(to);
  return path;
}

void CutPower(ino_t syncing, const std::string& unsynced) {
  const std::string image = NewPath("-") + std::to_string(acknowledged);
  Checked(mkdir(image.c_str(), 0700));
  DIR* const database = opendir(std::getenv("POWER_CUT_DATABASE"));
  while (const dirent* entry = readdir(database)) {
    struct stat about;
    if (fstatat(dirfd(database), entry->d_name, &about, 0) != 0 || !S_ISREG(about.st_mode))
      continue;
    const std::string path = image + "/" + entry->d_name;
    if (const auto copy = synced.find(about.st_ino); copy != synced.end()) {
      Checked(link(copy->second.c_str(), path.c_str()));
    } else {
      close(Create(path));
    }
    if (about.st_ino == syncing) Checked(link(unsynced.c_str(), (path + ".unsynced").c_str()));
  }
  closedir(database);
}

int Sync(long call, int file) {
  struct stat about;
  if (fstat(file, &about) == 0 && S_ISREG(about.st_mode)) {
    const std::lock_guard<std::mutex> lock(mutex);
    const std::string copy = CopyOf(file);
    CutPower(about.st_ino, copy);
    synced[about.st_ino] = copy;
  }
  return static_cast<int>(syscall(call, file));
}

}  // namespace

extern "C" {

int fsync(int file) { return Sync(SYS_fsync, file); }
int fdatasync(int file) { return Sync(SYS_fdatasync, file); }

// Reports how many commits were acknowledged so far, and cuts the power.
void Acknowledge(int commits) {
  const std::lock_guard<std::mutex> lock(mutex);
  acknowledged = commits;
  CutPower(0, "");
}
}
