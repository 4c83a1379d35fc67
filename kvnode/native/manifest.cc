#include "manifest.h"

#include <cstdint>
#include <map>
#include <optional>
#include <string_view>
#include <tuple>

namespace leveldb::crc32c {
uint32_t Extend(uint32_t checksum, const char* data, size_t size);  // crc32c.cc
}

namespace stele {
namespace {

using leveldb::Status;
using std::string_view;

// The file may grow to twice its compacted size, plus this much.
constexpr size_t kSlackBytes = 1024 * 1024;

// kvnode/storage/recovery/logcheck.py describes the format of the file.
constexpr size_t kBlockBytes = 32 * 1024, kHeaderBytes = 7;
constexpr size_t kPayloadBytesMax = kBlockBytes - kHeaderBytes;
enum RecordType : char { kFull = 1, kFirst, kMiddle, kLast };
enum Tag { kCompactPointer = 5, kTableRemoved, kTableAdded, kPreviousLog = 9 };
// The fields of an edit's entries, by tag: "v" is a varint, and "s" a string.
constexpr string_view kFieldsByTag[] = {"", "s", "v", "v", "v", "vs", "vv", "vvvss", "", "v"};

// The current entries, by their tag, level and table number. Those that don't apply are 0.
using Entries = std::map<std::tuple<uint64_t, uint64_t, uint64_t>, std::string>;

std::string EncodeRecord(char type, string_view payload) {
  const uint32_t crc =
      leveldb::crc32c::Extend(leveldb::crc32c::Extend(0, &type, 1), payload.data(), payload.size());
  const uint32_t masked = (crc >> 15 | crc << 17) + 0xA282EAD8;
  const uint64_t header = masked | uint64_t{payload.size()} << 32;
  std::string record;
  for (int shift = 0; shift < 48; shift += 8) record += static_cast<char>(header >> shift);
  return (record += type).append(payload);
}

// Returns the concatenated edits of a file, or nothing if a record is invalid.
std::optional<std::string> ReadEdits(string_view file) {
  std::string edits;
  for (size_t first = 0; first < file.size(); first += kBlockBytes) {
    string_view block = file.substr(first, kBlockBytes);
    while (block.size() >= kHeaderBytes) {
      const size_t length = static_cast<uint8_t>(block[4]) + 256u * static_cast<uint8_t>(block[5]);
      const string_view record = block.substr(0, kHeaderBytes + length);
      if (EncodeRecord(block[6], record.substr(kHeaderBytes)) != record) return std::nullopt;
      edits += record.substr(kHeaderBytes);
      block.remove_prefix(record.size());
    }
  }
  return edits;
}

bool TakeVarint(string_view* input, uint64_t* value) {
  *value = 0;
  for (int shift = 0; shift < 64 && !input->empty(); shift += 7) {
    const auto byte = static_cast<uint8_t>(input->front());
    input->remove_prefix(1);
    *value |= uint64_t{byte & 0x7Fu} << shift;
    if (byte < 0x80) return true;
  }
  return false;
}

// Returns the entries that no later one replaces or removes, or nothing if an entry is invalid.
std::optional<Entries> CurrentEntries(string_view edits) {
  Entries entries;
  while (!edits.empty()) {
    const string_view start = edits;
    uint64_t tag = 0, values[5] = {}, *value = values;
    if (!TakeVarint(&edits, &tag) || tag > kPreviousLog || kFieldsByTag[tag].empty()) {
      return std::nullopt;
    }
    for (const char field : kFieldsByTag[tag]) {
      if (!TakeVarint(&edits, value)) return std::nullopt;
      if (field == 's' && *value > edits.size()) return std::nullopt;
      if (field == 's') edits.remove_prefix(*value);
      value++;
    }
    const string_view entry = start.substr(0, start.size() - edits.size());
    if (tag == kTableRemoved) {
      entries.erase({kTableAdded, values[0], values[1]});
    } else if (tag == kTableAdded) {
      entries[{tag, values[0], values[1]}] = entry;
    } else {
      entries[{tag, tag == kCompactPointer ? values[0] : 0, 0}] = entry;
    }
  }
  return entries;
}

// Returns a file with one edit, whose last block has `last_block_bytes` (rule 3).
std::string EncodeFile(const Entries& entries, size_t last_block_bytes) {
  std::string state;
  for (const auto& entry : entries) state += entry.second;
  size_t edit_bytes = last_block_bytes - kHeaderBytes;
  while (edit_bytes < state.size() + 2) edit_bytes += kPayloadBytesMax;
  // The padding sets the previous log's number to 0, in two or three bytes. A later entry wins.
  std::string edit;
  if ((edit_bytes - state.size()) % 2 == 1) edit += {kPreviousLog, '\x80', 0};
  while (edit.size() + state.size() < edit_bytes) edit += {kPreviousLog, 0};
  edit += state;
  std::string file;
  for (size_t first = 0; first < edit.size(); first += kPayloadBytesMax) {
    const bool is_last = first + kPayloadBytesMax >= edit.size();
    const char type = first == 0 ? (is_last ? kFull : kFirst) : (is_last ? kLast : kMiddle);
    file += EncodeRecord(type, string_view(edit).substr(first, kPayloadBytesMax));
  }
  return file;
}

bool WriteSynced(leveldb::Env* env, const std::string& name, const std::string& content) {
  leveldb::WritableFile* opened = nullptr;
  if (!env->NewWritableFile(name, &opened).ok()) return false;
  const std::unique_ptr<leveldb::WritableFile> file(opened);
  return file->Append(content).ok() && file->Sync().ok() && file->Close().ok();
}

}  // namespace

Status Manifest::Sync() {
  Status status = file_->Sync();
  if (!status.ok() || bytes_ < limit_bytes_) return status;
  // At the first sync, the file holds the snapshot that LevelDB has just written.
  if (limit_bytes_ > 0 && Replace()) {
    // After an error here, LevelDB writes no further edit and removes no file.
    leveldb::WritableFile* reopened = nullptr;
    status = env_->NewAppendableFile(name_, &reopened);
    if (status.ok()) file_.reset(reopened);
  }
  limit_bytes_ = 2 * bytes_ + kSlackBytes;
  return status;
}

bool Manifest::Replace() {
  std::string content;
  if (!ReadFileToString(env_, name_, &content).ok() || content.size() != bytes_) return false;
  const std::optional<std::string> edits = ReadEdits(content);
  const std::optional<Entries> entries = edits ? CurrentEntries(*edits) : std::nullopt;
  if (!entries) return false;
  content = EncodeFile(*entries, (bytes_ - 1) % kBlockBytes + 1);
  // LevelDB removes a file with such a name if a crash leaves it behind.
  const std::string draft = name_.substr(0, name_.rfind('/')) + "/000000.dbtmp";
  if (!WriteSynced(env_, draft, content) || !env_->RenameFile(draft, name_).ok()) {
    env_->RemoveFile(draft);
    return false;
  }
  bytes_ = content.size();
  return true;
}

}  // namespace stele
