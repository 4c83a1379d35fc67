// Tells without a disk read that an id is not stored. kvnode/replica/id_filter.py has the rules.

#ifndef STELE_NATIVE_ID_FILTER_H_
#define STELE_NATIVE_ID_FILTER_H_

#include <cstdint>
#include <vector>

#include "keys.h"
#include "python.h"

namespace stele {

// A hash set of UUIDv7 ids, with linear probing.
class IdSet {
 public:
  // Returns whether the id is new.
  bool Add(const DocumentId& id);
  bool Has(const DocumentId& id) const { return slots_[Find(id)] == id; }

  size_t size() const { return size_; }
  // All slots. An empty slot is all zeros.
  const std::vector<DocumentId>& slots() const { return slots_; }
  void Clear();

 private:
  // Returns the slot that has an id, or the empty slot where it belongs.
  size_t Find(const DocumentId& id) const;

  // The number of slots is a power of two, and at least half of them are empty.
  std::vector<DocumentId> slots_ = std::vector<DocumentId>(2);
  size_t size_ = 0;
};

// A Bloom filter, in which all bits of an id are in one word.
class BloomFilter {
 public:
  explicit BloomFilter(size_t capacity);

  void Add(const DocumentId& id);
  bool MayHave(const DocumentId& id) const;

  size_t capacity() const { return capacity_; }
  size_t free_count() const { return free_count_; }

 private:
  size_t capacity_, free_count_;
  std::vector<uint64_t> words_;
};

// The native version of kvnode.replica.id_filter.IdFilter.
class IdFilter {
 public:
  IdFilter(uint64_t newest_ms, size_t generation_ids, size_t filter_ids);

  bool IsSurelyAbsent(const DocumentId& id) const;
  void Add(const DocumentId& id);
  void AddStored(const DocumentId& id);
  bool Claim(const DocumentId& id);

  void SetHorizon(uint64_t horizon_ms);
  void LowerFloor();

  uint64_t newest_ms() const;
  uint64_t floor_ms() const;

  // Whether every id that was stored at start-up has been passed to `AddStored`.
  bool is_complete = false;

 private:
  size_t generation_ids_;
  DocumentId newest_, floor_, horizon_;
  // Whether the filters have any id of version 7.
  bool has_future_ = false;
  IdSet current_, previous_;
  std::vector<BloomFilter> filters_;
};

// Returns the C++ object inside a Python IdFilter, or null after it has set an error.
IdFilter* IdFilterOf(PyObject* object);

// Adds the class IdFilter to a module. Returns false after it has set an error.
bool AddIdFilter(PyObject* module);

}  // namespace stele

#endif  // STELE_NATIVE_ID_FILTER_H_
