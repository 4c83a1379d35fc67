// Finds which of many 16-byte strings occur in a buffer. traces.py loads this file.
//
// Such a string contains an aligned 8-byte word, wherever it starts. So the search looks up only
// the buffer's aligned words, in a filter that has each string's word at all eight alignments.

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

namespace {

constexpr size_t kTraceBytes = 16;
constexpr size_t kWordBytes = sizeof(uint64_t);
constexpr size_t kFilterBitsPerWord = 64;

struct Index {
  std::string traces;
  std::unordered_map<std::string_view, size_t> positions;
  std::vector<bool> filter;

  size_t FilterBit(const char* start) const {
    uint64_t word;
    std::memcpy(&word, start, kWordBytes);
    return (word * 0x9E3779B97F4A7C15 >> 32) * filter.size() >> 32;
  }
};

}  // namespace

extern "C" Index* new_index(const char* traces, size_t count) {
  auto* index = new Index{std::string(traces, count * kTraceBytes), {}, {}};
  index->filter.resize(std::min<size_t>(count * kWordBytes * kFilterBitsPerWord + 1, UINT32_MAX));
  for (size_t position = 0; position < count; ++position) {
    const char* trace = index->traces.data() + position * kTraceBytes;
    index->positions.emplace(std::string_view(trace, kTraceBytes), position);
    for (size_t shift = 0; shift < kWordBytes; ++shift) {
      index->filter[index->FilterBit(trace + shift)] = true;
    }
  }
  return index;
}

extern "C" void delete_index(Index* index) { delete index; }

// Sets found[position] to 1 for each trace that the data contains.
extern "C" void find(const Index* index, const char* data, size_t size, char* found) {
  for (size_t word = 0; word + kWordBytes <= size; word += kWordBytes) {
    if (!index->filter[index->FilterBit(data + word)]) continue;
    size_t start = word - std::min(word, kWordBytes - 1);
    for (; start <= word && start + kTraceBytes <= size; ++start) {
      auto match = index->positions.find(std::string_view(data + start, kTraceBytes));
      if (match != index->positions.end()) found[match->second] = 1;
    }
  }
}
