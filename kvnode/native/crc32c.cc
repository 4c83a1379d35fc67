// CRC-32C with the processor's own instruction, where it has one.
//
// LevelDB checksums every record that it writes and every block that it reads. Its own table-based
// function takes ten times as long, so the core links this one in its place.

#include <cstdint>
#include <cstring>

#include "codec.h"

#if defined(__x86_64__)
#include <nmmintrin.h>
#elif defined(__aarch64__)
#include <arm_acle.h>
#include <sys/auxv.h>
#endif

namespace {

uint32_t WithTable(uint32_t crc, const uint8_t* at, const uint8_t* end) {
  struct Table {
    uint32_t of[256];
    Table() {
      for (uint32_t byte = 0; byte < 256; byte++) {
        of[byte] = byte;
        for (int bit = 0; bit < 8; bit++) {
          of[byte] = of[byte] >> 1 ^ (of[byte] & 1 ? 0x82F63B78 : 0);
        }
      }
    }
  };
  static const Table table;
  for (; at < end; at++) crc = crc >> 8 ^ table.of[(crc ^ *at) & 255];
  return crc;
}

#if defined(__x86_64__)

bool HasInstruction() { return __builtin_cpu_supports("sse4.2") != 0; }

__attribute__((target("sse4.2"))) uint32_t WithInstruction(uint32_t crc, const uint8_t* at,
                                                           const uint8_t* end) {
  uint64_t wide = crc;
  for (; end - at >= 8; at += 8) {
    uint64_t bytes;
    std::memcpy(&bytes, at, sizeof bytes);
    wide = _mm_crc32_u64(wide, bytes);
  }
  for (crc = static_cast<uint32_t>(wide); at < end; at++) crc = _mm_crc32_u8(crc, *at);
  return crc;
}

#elif defined(__aarch64__)

bool HasInstruction() { return (getauxval(AT_HWCAP) & (1 << 7)) != 0; }  // HWCAP_CRC32

__attribute__((target("+crc"))) uint32_t WithInstruction(uint32_t crc, const uint8_t* at,
                                                         const uint8_t* end) {
  for (; end - at >= 8; at += 8) {
    uint64_t bytes;
    std::memcpy(&bytes, at, sizeof bytes);
    crc = __crc32cd(crc, bytes);
  }
  for (; at < end; at++) crc = __crc32cb(crc, *at);
  return crc;
}

#else

bool HasInstruction() { return false; }
constexpr auto WithInstruction = WithTable;

#endif

}  // namespace

namespace leveldb::crc32c {

uint32_t Extend(uint32_t checksum, const char* data, size_t size) {
  static const auto extend = HasInstruction() ? &WithInstruction : &WithTable;
  const auto* at = reinterpret_cast<const uint8_t*>(data);
  return ~extend(~checksum, at, at + size);
}

}  // namespace leveldb::crc32c
