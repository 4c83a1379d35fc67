// Limits the rate at which LevelDB writes tables.
//
// If LevelDB writes everything at once, commits queue behind it on the disk. Tables therefore get a
// budget of bytes per second. Each byte of the log adds to the budget, because LevelDB rewrites a
// record several times and would otherwise fall behind.
//
// This class does no IO: the byte counts and the time are arguments.

#ifndef STELE_NATIVE_PACE_H_
#define STELE_NATIVE_PACE_H_

#include <algorithm>
#include <cstdint>

namespace stele {

class Pace {
 public:
  static constexpr double kBytesPerSecond = 30e6;
  static constexpr double kTimesLog = 8;

  // Records that more of a table was written, and returns how many microseconds to sleep before the
  // next piece. Unused budget is dropped, so that no burst follows a pause.
  //
  // `logged_bytes` is the total number of bytes written to the log so far.
  int Written(uint64_t bytes, uint64_t logged_bytes, uint64_t now_micros) {
    const double allowed = static_cast<double>(now_micros - seen_micros_) * kBytesPerSecond / 1e6 +
                           static_cast<double>(logged_bytes - seen_logged_bytes_) * kTimesLog;
    seen_micros_ = now_micros;
    seen_logged_bytes_ = logged_bytes;
    ahead_bytes_ = std::max(0.0, ahead_bytes_ + static_cast<double>(bytes) - allowed);
    return static_cast<int>(ahead_bytes_ / kBytesPerSecond * 1e6);
  }

 private:
  double ahead_bytes_ = 0;
  uint64_t seen_micros_ = 0;
  uint64_t seen_logged_bytes_ = 0;
};

}  // namespace stele

#endif  // STELE_NATIVE_PACE_H_
