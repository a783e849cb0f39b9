// The CPU kernels as handlers of XLA's foreign function interface; `compilation.py` compiles this file.
#include <new>

#include "moments.h"
#include "pooling.h"
#include "winograd.h"
#include "xla/ffi/api/c_api.h"

namespace {

bool suits_winograd(const Geometry& g) {
  const auto suits = [](const Axis& a) { return a.size == 3 && a.stride == 1 && a.dilation == 1 && a.output >= 3; };
  return suits(g.down) && suits(g.across) && g.inputs % 16 == 0 && g.outputs % 16 == 0;
}

void convolve(const Geometry& g, const float* x, const float* kernel, float* y) {
  (suits_winograd(g) ? convolve_winograd : convolve_direct)(g, x, kernel, y);
}

void input_gradient(const Geometry& g, const float* dy, const float* kernel, float* dx) {
  (suits_winograd(g) ? winograd_input_gradient : direct_input_gradient)(g, dy, kernel, dx);
}

void kernel_gradient(const Geometry& g, const float* x, const float* dy, float* gradient) {
  (suits_winograd(g) && count_tiles(g) >= 8 ? winograd_kernel_gradient : direct_kernel_gradient)(g, x, dy, gradient);
}

using Kernel = void(const Geometry&, const float*, const float*, float*);

// Run a kernel for each index of the axes that `vmap` has put before the four axes of every array. An operand has the
// size 1 along an axis that was not mapped for it.
template <Kernel kernel>
XLA_FFI_Error* handle(XLA_FFI_CallFrame* frame) {
  if (frame->extension_start && frame->extension_start->type == XLA_FFI_Extension_Metadata) {
    XLA_FFI_Api_Version& version =
        reinterpret_cast<XLA_FFI_Metadata_Extension*>(frame->extension_start)->metadata->api_version;
    version = {XLA_FFI_Api_Version_STRUCT_SIZE, nullptr, XLA_FFI_API_MAJOR, XLA_FFI_API_MINOR};
    return nullptr;
  }
  Geometry g;
  std::memcpy(&g, static_cast<XLA_FFI_Array*>(frame->attrs.attrs[0])->data, sizeof g);
  const auto &first = *static_cast<XLA_FFI_Buffer*>(frame->args.args[0]),
             &second = *static_cast<XLA_FFI_Buffer*>(frame->args.args[frame->args.size - 1]),
             &result = *static_cast<XLA_FFI_Buffer*>(frame->rets.rets[0]);
  const int mapped = result.rank - 4;
  const auto slice = [&](const XLA_FFI_Buffer& buffer, Index index) {
    Index offset = 0, size = 1;
    for (int axis = buffer.rank - 1; axis >= 0; size *= buffer.dims[axis--]) {
      if (axis >= mapped) continue;
      offset += index % result.dims[axis] % buffer.dims[axis] * size;
      index /= result.dims[axis];
    }
    return static_cast<float*>(buffer.data) + offset;
  };
  Index count = 1;
  for (int axis = 0; axis < mapped; ++axis) count *= result.dims[axis];
  try {
    for (Index index = 0; index < count; ++index)
      kernel(g, slice(first, index), slice(second, index), slice(result, index));
  } catch (const std::bad_alloc&) {
    XLA_FFI_Error_Create_Args error = {XLA_FFI_Error_Create_Args_STRUCT_SIZE, nullptr, "no memory for a convolution",
                                       XLA_FFI_Error_Code_RESOURCE_EXHAUSTED};
    return frame->api->XLA_FFI_Error_Create(&error);
  }
  return nullptr;
}

}  // namespace

#define EXPORT(name) \
  extern "C" XLA_FFI_Error* ddjax_##name(XLA_FFI_CallFrame* frame) { return handle<name>(frame); }

EXPORT(convolve)
EXPORT(input_gradient)
EXPORT(kernel_gradient)
EXPORT(convolve_depthwise)
EXPORT(depthwise_input_gradient)
EXPORT(depthwise_kernel_gradient)
EXPORT(channel_moments)
EXPORT(max_pool)
EXPORT(max_pool_gradient)
