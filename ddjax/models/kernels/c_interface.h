// Small kernels use XLA's C interface, because the headers of the C++ interface alone take seconds to compile.

#include "xla/ffi/api/c_api.h"

inline const XLA_FFI_Buffer& Operand(XLA_FFI_CallFrame* call, int number) {
  return *static_cast<XLA_FFI_Buffer*>(call->args.args[number]);
}

inline const XLA_FFI_Buffer& Result(XLA_FFI_CallFrame* call, int number) {
  return *static_cast<XLA_FFI_Buffer*>(call->rets.rets[number]);
}

// Returns whether XLA only asks for the version of the interface, and answers that.
inline bool AnswerQuery(XLA_FFI_CallFrame* call) {
  if (!call->extension_start || call->extension_start->type != XLA_FFI_Extension_Metadata) return false;
  auto* metadata = reinterpret_cast<XLA_FFI_Metadata_Extension*>(call->extension_start)->metadata;
  metadata->api_version = {XLA_FFI_Api_Version_STRUCT_SIZE, nullptr, XLA_FFI_API_MAJOR, XLA_FFI_API_MINOR};
  metadata->traits = 0;
  return true;
}

#define EXPORT(name, function)                                      \
  extern "C" XLA_FFI_Error* ddjax_##name(XLA_FFI_CallFrame* call) { \
    if (!AnswerQuery(call)) function(call);                         \
    return nullptr;                                                 \
  }
