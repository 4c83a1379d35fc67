#include "writer.h"

#include <semaphore.h>
#include <sys/eventfd.h>

#include <atomic>
#include <memory>
#include <thread>

#include "database.h"

namespace stele {
namespace {

using leveldb::Slice;
using leveldb::Status;

// Writes one batch at a time, and signals an eventfd(2) after each.
//
// There is no lock that could block the event loop. The batch and the result belong to the thread
// while it writes, and to the event loop otherwise.
class Writer {
 public:
  explicit Writer(int event) : event_(event) {
    sem_init(&wake_up_, 0, 0);
    thread_ = std::thread(&Writer::Run, this);
  }
  ~Writer() {
    Close();
    sem_destroy(&wake_up_);
  }

  // Whether the batch and the result may be touched.
  bool IsFree() const { return !is_writing_ && thread_.joinable(); }

  leveldb::WriteBatch* changes() { return &changes_; }
  const Status& result() const { return result_; }

  // Starts to write the batch.
  void Start(std::shared_ptr<Database> database, bool sync) {
    database_ = std::move(database);
    options_.sync = sync;
    is_writing_ = true;
    sem_post(&wake_up_);
  }

  // Waits until the current batch is written and the thread has exited. Later calls do nothing.
  void Close() {
    std::thread ending = std::move(thread_);
    if (!ending.joinable()) return;
    ReleasedGil released_gil;
    sem_post(&wake_up_);
    ending.join();
  }

 private:
  void Run() {
    while (true) {
      while (sem_wait(&wake_up_) != 0) {
        // Interrupted by a signal.
      }
      // Only `Close` wakes the thread without a batch.
      if (!is_writing_) return;
      result_ = database_->Write(options_, &changes_);
      // Released first, because the receiver of the result may close and reopen the database.
      database_.reset();
      is_writing_ = false;
      eventfd_write(event_, 1);
    }
  }

  const int event_;
  sem_t wake_up_;
  std::atomic<bool> is_writing_{false};
  std::shared_ptr<Database> database_;
  leveldb::WriteOptions options_;
  leveldb::WriteBatch changes_;
  Status result_;
  std::thread thread_;
};

PyObject* NewWriter(PyTypeObject* type, PyObject* positional, PyObject* named) {
  static const char* const kNames[] = {"event", nullptr};
  int event;
  if (!PyArg_ParseTupleAndKeywords(positional, named, "i:Writer", const_cast<char**>(kNames),
                                   &event)) {
    return nullptr;
  }
  return Object<Writer>::New(type, event);
}

// Returns false after it has set an error.
bool IsFree(const Writer& writer) {
  if (writer.IsFree()) return true;
  PyErr_SetString(PyExc_RuntimeError, "a batch is being written, or the writer is closed");
  return false;
}

// Adds changes to a batch; a key whose value is None is deleted. Returns false after it has set an
// error.
bool PutAll(PyObject* changes, leveldb::WriteBatch* batch) {
  Py_ssize_t at = 0;
  PyObject *key, *value;
  while (PyDict_Next(changes, &at, &key, &value) != 0) {
    Slice key_bytes, value_bytes;
    if (!ToSlice(key, &key_bytes)) return false;
    if (value == Py_None) {
      batch->Delete(key_bytes);
    } else if (ToSlice(value, &value_bytes)) {
      batch->Put(key_bytes, value_bytes);
    } else {
      return false;
    }
  }
  return true;
}

// write(database, changes, sync) -> None
PyObject* StartWrite(PyObject* self, PyObject* arguments) {
  PyObject *database, *changes;
  int sync;
  if (!PyArg_ParseTuple(arguments, "OO!p:write", &database, &PyDict_Type, &changes, &sync)) {
    return nullptr;
  }
  Database* opened = DatabaseOf(database);
  if (opened == nullptr) return nullptr;
  Writer& writer = Object<Writer>::Of(self);
  if (!IsFree(writer)) return nullptr;
  writer.changes()->Clear();
  if (!PutAll(changes, writer.changes())) return nullptr;
  writer.Start(opened->shared_from_this(), sync != 0);
  Py_RETURN_NONE;
}

// result() -> Exception | None. Returns the error of the last batch, if any.
PyObject* GetResult(PyObject* self, PyObject*) {
  const Writer& writer = Object<Writer>::Of(self);
  return IsFree(writer) ? ErrorOf(writer.result()) : nullptr;
}

PyObject* CloseWriter(PyObject* self, PyObject*) {
  Object<Writer>::Of(self).Close();
  Py_RETURN_NONE;
}

PyMethodDef kMethods[] = {Method<StartWrite>("write", METH_VARARGS),
                          Method<GetResult>("result", METH_NOARGS),
                          Method<CloseWriter>("close", METH_NOARGS),
                          {}};

}  // namespace

bool AddWriter(PyObject* module) {
  return AddType<Writer>(module, "kvnode.native.core.Writer", kMethods, nullptr,
                         Callable<NewWriter>::Call) != nullptr;
}

}  // namespace stele
