// Lets a core that is built with glibc 2.36 load on glibc 2.34 (RHEL 9) and 2.35 (Ubuntu 22.04).
//
// The statically linked C++ runtime calls two newer functions. It gets the definitions below
// instead of glibc's. They are hidden, so no other library of the process uses them.

#include <dlfcn.h>
#include <link.h>
#include <unistd.h>

#include <cstdint>
#include <cstdlib>

// Only glibc 2.35 and later define this. Other targets' unwinders need fields that are not set
// here.
#if defined(DLFO_EH_SEGMENT_TYPE) && (defined(__x86_64__) || defined(__aarch64__))

namespace {

struct Search {
  uintptr_t address;
  dl_find_object* result;
};

// Returns 1, which ends the iteration, if this loaded object contains the address.
int VisitObject(dl_phdr_info* object, size_t, void* argument) {
  const auto& [address, result] = *static_cast<Search*>(argument);
  bool contains = false;
  *result = {};
  for (size_t at = 0; at < object->dlpi_phnum; at++) {
    const auto& segment = object->dlpi_phdr[at];
    const uintptr_t start = object->dlpi_addr + segment.p_vaddr;
    contains |= segment.p_type == PT_LOAD && address - start < segment.p_memsz;
    if (segment.p_type == DLFO_EH_SEGMENT_TYPE) {
      result->dlfo_eh_frame = reinterpret_cast<void*>(start);
    }
  }
  return contains ? 1 : 0;
}

}  // namespace

// Finds the unwind table of the code at an address, while an exception propagates.
extern "C" int _dl_find_object(void* address, dl_find_object* result) noexcept {
  Search search{reinterpret_cast<uintptr_t>(address), result};
  return dl_iterate_phdr(VisitObject, &search) == 1 ? 0 : -1;
}

// For std::random_device. This function has no way to report an error.
extern "C" uint32_t arc4random() noexcept {
  uint32_t value;
  if (getentropy(&value, sizeof value) != 0) std::abort();
  return value;
}

// An attribute could not override the visibility that the system's headers declare.
asm(".hidden _dl_find_object\n.hidden arc4random");

#endif
