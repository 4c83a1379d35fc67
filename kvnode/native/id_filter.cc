#include "id_filter.h"

#include <algorithm>
#include <utility>

#include "bytes.h"

namespace stele {
namespace {

using leveldb::Slice;

constexpr size_t kMintedBytes = 6;
constexpr unsigned kBitsPerId = 16, kWordBits = 64, kBitsSet = 5;

bool IsMinted(const DocumentId& id) { return static_cast<uint8_t>(id[6]) >> 4 == 7; }

// A secret seed for the hash function. Clients choose the ids that they delete. If they knew the
// seed, they could make all of these collide, and every lookup would have to scan them.
uint64_t hash_seed = 0;

// Returns eight bytes of an id as a number. Ids are random except for the time and the version.
uint64_t NumberIn(const DocumentId& id, size_t at) {
  return Fields(Slice(id.data() + at, sizeof(uint64_t))).TakeNumber<uint64_t>();
}

// Returns the largest id that can be minted in the same millisecond as `id`.
DocumentId LastOfSameMillisecond(DocumentId id) {
  std::fill(id.begin() + kMintedBytes, id.end(), '\xff');
  return id;
}

DocumentId LastOfMillisecond(uint64_t minted_ms) {
  std::string minted;
  AppendNumber(&minted, minted_ms << 16);
  DocumentId id{};
  std::copy_n(minted.begin(), kMintedBytes, id.begin());
  return LastOfSameMillisecond(id);
}

// Compares ids as Python compares bytes, which orders them by the time of minting.
bool IsLater(const DocumentId& id, const DocumentId& than) {
  return Slice(id.data(), id.size()).compare(Slice(than.data(), than.size())) > 0;
}

// The bits that an id sets in its word.
uint64_t BitsOf(const DocumentId& id) {
  uint64_t hashed = NumberIn(id, 0) >> 16, bits = 0;
  for (unsigned count = 0; count < kBitsSet; count++, hashed /= kWordBits) {
    bits |= uint64_t{1} << hashed % kWordBits;
  }
  return bits;
}

}  // namespace

size_t IdSet::Find(const DocumentId& id) const {
  const auto product = static_cast<unsigned __int128>(NumberIn(id, 0) ^ hash_seed) *
                       (NumberIn(id, 8) ^ hash_seed * 0x9E3779B97F4A7C15);
  size_t at = static_cast<size_t>(product >> 64 ^ product) & (slots_.size() - 1);
  while (slots_[at] != id && slots_[at] != DocumentId{}) at = (at + 1) & (slots_.size() - 1);
  return at;
}

bool IdSet::Add(const DocumentId& id) {
  // The set grows first, so that a failed allocation leaves it unchanged.
  if (2 * (size_ + 1) > slots_.size()) {
    std::vector<DocumentId> before(2 * slots_.size());
    std::swap(before, slots_);
    for (const DocumentId& moved : before) {
      if (moved != DocumentId{}) slots_[Find(moved)] = moved;
    }
  }
  DocumentId& slot = slots_[Find(id)];
  if (slot == id) return false;
  slot = id;
  size_++;
  return true;
}

void IdSet::Clear() {
  std::fill(slots_.begin(), slots_.end(), DocumentId{});
  size_ = 0;
}

BloomFilter::BloomFilter(size_t capacity)
    : capacity_(capacity),
      free_count_(capacity),
      words_(std::max<size_t>(1, capacity * kBitsPerId / kWordBits)) {}

void BloomFilter::Add(const DocumentId& id) {
  words_[NumberIn(id, 8) & (words_.size() - 1)] |= BitsOf(id);
  free_count_--;
}

bool BloomFilter::MayHave(const DocumentId& id) const {
  const uint64_t bits = BitsOf(id);
  return (words_[NumberIn(id, 8) & (words_.size() - 1)] & bits) == bits;
}

IdFilter::IdFilter(uint64_t newest_ms, size_t generation_ids, size_t filter_ids)
    : generation_ids_(generation_ids) {
  newest_ = floor_ = LastOfMillisecond(newest_ms);
  horizon_.fill('\xff');
  filters_.emplace_back(filter_ids);
}

uint64_t IdFilter::newest_ms() const { return NumberIn(newest_, 0) >> 16; }

uint64_t IdFilter::floor_ms() const { return NumberIn(floor_, 0) >> 16; }

void IdFilter::SetHorizon(uint64_t horizon_ms) { horizon_ = LastOfMillisecond(horizon_ms); }

void IdFilter::LowerFloor() {
  if (IsLater(floor_, horizon_)) floor_ = horizon_;
}

bool IdFilter::IsSurelyAbsent(const DocumentId& id) const {
  if (IsMinted(id)) {
    if (!IsLater(id, floor_) || current_.Has(id) || previous_.Has(id)) return false;
    if (!has_future_) return true;
  } else if (!is_complete) {
    return false;
  }
  return std::none_of(filters_.begin(), filters_.end(),
                      [&id](const auto& filter) { return filter.MayHave(id); });
}

bool IdFilter::Claim(const DocumentId& id) {
  const bool is_absent = IsSurelyAbsent(id);
  if (is_absent) Add(id);
  return is_absent;
}

void IdFilter::Add(const DocumentId& id) {
  if (!IsMinted(id) || !IsLater(id, floor_)) {
    AddStored(id);
    return;
  }
  if (IsLater(id, newest_)) newest_ = id;
  if (!current_.Add(id) || current_.size() < generation_ids_) return;
  for (const DocumentId& older : previous_.slots()) {
    if (IsLater(older, horizon_)) {
      AddStored(older);
    } else if (IsLater(older, floor_)) {
      floor_ = LastOfSameMillisecond(older);
    }
  }
  previous_.Clear();
  std::swap(current_, previous_);
}

void IdFilter::AddStored(const DocumentId& id) {
  if (IsMinted(id)) {
    if (!IsLater(id, horizon_)) return;
    has_future_ = true;
  }
  if (filters_.back().free_count() == 0) filters_.emplace_back(2 * filters_.back().capacity());
  filters_.back().Add(id);
}

// The Python class --------------------------------------------------------------------------------

namespace {

PyTypeObject* type = nullptr;

PyObject* NewIdFilter(PyTypeObject* of, PyObject* positional, PyObject* named) {
  static const char* const kNames[] = {"newest_ms", "generation_ids", "filter_ids", nullptr};
  constexpr unsigned long long kIdsMax = 1 << 24;
  unsigned long long newest_ms, generation_ids = 65'536, filter_ids = 65'536;
  if (!PyArg_ParseTupleAndKeywords(positional, named, "K|$KK:IdFilter", const_cast<char**>(kNames),
                                   &newest_ms, &generation_ids, &filter_ids)) {
    return nullptr;
  }
  if (generation_ids == 0 || generation_ids > kIdsMax || filter_ids == 0 || filter_ids > kIdsMax ||
      (filter_ids & (filter_ids - 1)) != 0) {
    PyErr_SetString(PyExc_ValueError,
                    "sizes must be from 1 to 2**24, and filter_ids a power of two");
    return nullptr;
  }
  return Object<IdFilter>::New(of, newest_ms, generation_ids, filter_ids);
}

PyObject* SurelyAbsent(PyObject* self, PyObject* bytes) {
  DocumentId id;
  if (!ToId(bytes, &id)) return nullptr;
  return PyBool_FromLong(Object<IdFilter>::Of(self).IsSurelyAbsent(id));
}

PyObject* Add(PyObject* self, PyObject* bytes) {
  DocumentId id;
  if (!ToId(bytes, &id)) return nullptr;
  Object<IdFilter>::Of(self).Add(id);
  Py_RETURN_NONE;
}

PyObject* AddStored(PyObject* self, PyObject* bytes) {
  DocumentId id;
  if (!ToId(bytes, &id)) return nullptr;
  Object<IdFilter>::Of(self).AddStored(id);
  Py_RETURN_NONE;
}

PyObject* NewestMs(PyObject* self, void*) {
  return PyLong_FromUnsignedLongLong(Object<IdFilter>::Of(self).newest_ms());
}

PyObject* FloorMs(PyObject* self, void*) {
  return PyLong_FromUnsignedLongLong(Object<IdFilter>::Of(self).floor_ms());
}

PyObject* SetHorizon(PyObject* self, PyObject* number) {
  const uint64_t horizon_ms = PyLong_AsUnsignedLongLong(number);
  if (PyErr_Occurred() != nullptr) return nullptr;
  Object<IdFilter>::Of(self).SetHorizon(horizon_ms);
  Py_RETURN_NONE;
}

PyObject* LowerFloor(PyObject* self, PyObject*) {
  Object<IdFilter>::Of(self).LowerFloor();
  Py_RETURN_NONE;
}

PyObject* IsComplete(PyObject* self, void*) {
  return PyBool_FromLong(Object<IdFilter>::Of(self).is_complete);
}

int SetComplete(PyObject* self, PyObject* is_complete, void*) {
  const int is_true = is_complete != nullptr ? PyObject_IsTrue(is_complete) : 0;
  if (is_true >= 0) Object<IdFilter>::Of(self).is_complete = is_true > 0;
  return is_true < 0 ? -1 : 0;
}

PyMethodDef kMethods[] = {
    Method<SurelyAbsent>("surely_absent", METH_O),  Method<Add>("add", METH_O),
    Method<AddStored>("add_stored", METH_O),        Method<SetHorizon>("set_horizon", METH_O),
    Method<LowerFloor>("lower_floor", METH_NOARGS), {}};
PyGetSetDef kAttributes[] = {{"newest_ms", NewestMs, nullptr, nullptr, nullptr},
                             {"floor_ms", FloorMs, nullptr, nullptr, nullptr},
                             {"complete", IsComplete, SetComplete, nullptr, nullptr},
                             {}};

}  // namespace

IdFilter* IdFilterOf(PyObject* object) {
  if (PyObject_TypeCheck(object, type) == 0) {
    PyErr_SetString(PyExc_TypeError, "not an IdFilter");
    return nullptr;
  }
  return &Object<IdFilter>::Of(object);
}

bool AddIdFilter(PyObject* module) {
  // Derived from Python's own randomised hash seed.
  const Reference hashed(ToBytes("ids"));
  if (hashed != nullptr) hash_seed = static_cast<uint64_t>(PyObject_Hash(hashed.get()));
  type = AddType<IdFilter>(module, "kvnode.native.core.IdFilter", kMethods, kAttributes,
                           Callable<NewIdFilter>::Call);
  return hashed != nullptr && type != nullptr;
}

}  // namespace stele
