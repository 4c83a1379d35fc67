// Makes LevelDB wait for far more reads before it compacts a table because of them.
//
// A read that has to look into several tables is charged to the first one as a disk seek. LevelDB
// merges a table into the next level after one such read for every 16 KB of the table. That price
// assumes 10 ms for a seek. Here a Bloom filter in memory rules the table out in a microsecond or
// two, so ordinary reads would rewrite the database after every flush, and gain almost nothing.
//
// Only a sample of the reads is therefore charged. A database that is read much more than it is
// written still ends up merged. Scans are charged as before, because merging removes the deletion
// markers that they step over.
//
// LevelDB 1.23 has no option for this. The linker's --wrap sends its calls of Version::UpdateStats
// here (scripts/corebuild/compiler.py). That has no effect on a shared LevelDB, or on a version
// without this function: those compact as often as LevelDB does by default.

namespace {

// With 31, four reads for each login still caused every merge. The number is prime, so that the
// sample does not follow a regular pattern of requests.
constexpr unsigned kReadsPerCharge = 127;

thread_local unsigned reads = 0;

}  // namespace

// bool leveldb::Version::UpdateStats(const GetStats&), which returns whether a compaction is due.
// The declaration is weak, because nothing defines it in a build without --wrap.
extern "C" __attribute__((weak)) bool __real__ZN7leveldb7Version11UpdateStatsERKNS0_8GetStatsE(
    void* version, const void* stats);

extern "C" bool __wrap__ZN7leveldb7Version11UpdateStatsERKNS0_8GetStatsE(void* version,
                                                                         const void* stats) {
  return ++reads % kReadsPerCharge == 0 &&
         __real__ZN7leveldb7Version11UpdateStatsERKNS0_8GetStatsE(version, stats);
}
