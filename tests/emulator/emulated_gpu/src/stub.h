// The definitions in the stub of libtorch_cuda.so. `build.py` applies them to mangled names.
#include <cstdint>
#include <new>
#include <stdexcept>

extern "C" void* _ZTVN10__cxxabiv117__class_type_infoE[];

// The layout of c10::intrusive_ptr_target.
struct Counted {
  uint64_t references = 0;
  virtual ~Counted() {}
  virtual void release_resources() {}
  virtual void incref_pyobject() {}
  virtual void decref_pyobject() {}
  virtual bool try_incref_pyobject() { return false; }
};

// pybind11 reads a class's name from its std::type_info, which is a pointer into that virtual table and the name.
#define TYPE_INFO(name) extern "C" { const void* _ZTI##name[] = {_ZTVN10__cxxabiv117__class_type_infoE + 2, #name}; }
#define VIRTUAL_TABLE(symbol) extern "C" { void* symbol[1]; }
// It returns a reference to function pointers, which torch uses during its import.
#define ACCESSOR(symbol) extern "C" void** symbol() { static void* pointers[64]; return pointers; }
// torch constructs a default argument during its import, and then only counts the references to it.
#define CONSTRUCTOR(symbol) extern "C" void symbol(void* object) { new (object) Counted; }
#define FUNCTION(symbol) extern "C" void symbol() { throw std::runtime_error("The emulated GPU lacks " #symbol); }
