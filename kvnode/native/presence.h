// Which ids may be stored: see kvnode/replica/presence.py, which has the rules.

#ifndef STELE_NATIVE_PRESENCE_H_
#define STELE_NATIVE_PRESENCE_H_

#include <cstdint>
#include <vector>

#include "keys.h"
#include "python.h"

namespace stele {

// Ids of version 7.
class IdSet {
 public:
  // Returns whether the id is new.
  bool Add(const DocumentId& id);
  bool Has(const DocumentId& id) const { return places_[Find(id)] == id; }

  size_t size() const { return size_; }
  // All ids, and zeros where there is none.
  const std::vector<DocumentId>& places() const { return places_; }
  void Clear();

 private:
  // Where an id is, or would be. A place without an id has zeros.
  size_t Find(const DocumentId& id) const;

  // Their number is a power of two, and at least half of them are free.
  std::vector<DocumentId> places_ = std::vector<DocumentId>(2);
  size_t size_ = 0;
};

// A Bloom filter, in which all bits of an id are in one word.
class IdFilter {
 public:
  explicit IdFilter(size_t capacity);

  void Add(const DocumentId& id);
  bool MayHave(const DocumentId& id) const;

  size_t capacity() const { return capacity_; }
  size_t room() const { return room_; }

 private:
  size_t capacity_, room_;
  std::vector<uint64_t> words_;
};

class Presence {
 public:
  Presence(uint64_t newest_ms, size_t generation_ids, size_t filter_ids);

  bool IsSurelyAbsent(const DocumentId& id) const;
  void Add(const DocumentId& id);
  void AddStored(const DocumentId& id);
  bool Claim(const DocumentId& id);

  void SetHorizon(uint64_t horizon_ms);
  void LowerFloor();

  uint64_t newest_ms() const;
  uint64_t floor_ms() const;

  // Whether all that was stored at the start has been shown to `AddStored`.
  bool is_complete = false;

 private:
  size_t generation_ids_;
  DocumentId newest_, floor_, horizon_;
  // Whether the filters have any id of version 7.
  bool has_future_ = false;
  IdSet young_, old_;
  std::vector<IdFilter> filters_;
};

// Returns what an object of the class Presence has, or null after it has set an error.
Presence* PresenceOf(PyObject* object);

// Adds the class Presence to a module. Returns false after it has set an error.
bool AddPresence(PyObject* module);

}  // namespace stele

#endif  // STELE_NATIVE_PRESENCE_H_
