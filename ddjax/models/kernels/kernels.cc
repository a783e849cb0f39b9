// The CPU kernels as handlers of XLA's foreign function interface; `compilation.py` compiles this file.
#include "moments.h"
#include "pooling.h"
#include "threads.h"
#include "winograd.h"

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
  (suits_winograd(g) ? winograd_kernel_gradient : direct_kernel_gradient)(g, x, dy, gradient);
}

using Kernel = void(const Geometry&, const float*, const float*, float*);
enum Role { kInput, kOutput, kMoments, kWeights, kDepthwiseWeights };

struct Array {
  const XLA_FFI_Buffer& buffer;
  Role role;

  bool has_images() const { return role < kWeights; }

  // The numbers of one image, or of all weights.
  Index unit(const Geometry& g) const {
    const Index channel = Index(g.taps()) * g.inputs;
    return std::array{g.input_size(), g.output_size(), 2 * Index(g.inputs), channel * g.outputs, channel}[role];
  }

  // `vmap` puts its axes before the four axes of an array. An operand has the size 1 along an axis not mapped for it.
  bool fits(const Geometry& g, const XLA_FFI_Buffer& result) const {
    if (buffer.dtype != XLA_FFI_DataType_F32 || buffer.rank != result.rank || buffer.rank < 4) return false;
    Index size = 1;
    for (int axis = 0; axis < buffer.rank; ++axis) {
      if (axis >= buffer.rank - 4) size *= buffer.dims[axis];
      else if (buffer.dims[axis] != 1 && buffer.dims[axis] != result.dims[axis]) return false;
    }
    const Index last = Index(g.taps() - 1) * g.tap_step + Index(g.inputs - 1) * g.input_step +
                       Index(g.outputs - 1) * g.output_step;
    return size == unit(g) * (has_images() ? g.batch : 1) && (role != kWeights || last < size);
  }

  float* at(const Geometry& g, const XLA_FFI_Buffer& result, Index index, int image) const {
    Index offset = has_images() ? image * unit(g) : 0, size = 1;
    for (int axis = buffer.rank - 1; axis >= 0; size *= buffer.dims[axis--]) {
      if (axis >= buffer.rank - 4) continue;
      offset += index % result.dims[axis] % buffer.dims[axis] * size;
      index /= result.dims[axis];
    }
    return static_cast<float*>(buffer.data) + offset;
  }
};

// Divide the work into parts of the minibatch and, for Winograd's convolution, into parts of the channels. The order of
// every sum is the same for any number of threads: results for images do not depend on the division, and a gradient of
// weights is the sum over parts of the minibatch that depend only on the geometry.
void run_kernel(Kernel kernel, const Geometry& g, bool dense, Array first, Array second, Array result,
                const Threads& threads) {
  constexpr Index kTaskWork = 1 << 16, kPartPlaces = 1024, kMaxParts = 8;
  Index count = 1;
  for (int axis = 0; axis < result.buffer.rank - 4; ++axis) count *= result.buffer.dims[axis];
  if (count == 0) return;
  const Index work = g.batch * g.output_size() * g.taps() * (dense ? divide_up(g.inputs, 16) : 1);
  const int wanted = std::clamp<Index>(work / kTaskWork, 1, (threads.count() + count - 1) / count);
  const int channels = result.role == kInput ? g.inputs : g.outputs;
  const int blocks = dense && suits_winograd(g) ? divide_up(channels, kChannelBlock) : 1;
  int channel_parts = std::min(blocks, wanted), parts = 1;
  if (!result.has_images()) {
    while (2 * parts <= std::min({Index(g.batch) * g.places() / kPartPlaces, kMaxParts / blocks, Index(g.batch)})) parts *= 2;
  } else {
    if (count_tiles(g) > 2 * channels) channel_parts = 1;  // the images take longer to transform than the weights
    parts = std::min(g.batch, wanted / channel_parts);
  }
  const Index size = result.unit(g), summands = result.has_images() ? 0 : parts - 1;
  float* const sums = scratch(4, count * summands * size);
  threads.run(count * parts * channel_parts, [&](Index task) {
    const Index index = task / channel_parts / parts, part = task / channel_parts % parts;
    const int begin = g.batch * part / parts, end = g.batch * (part + 1) / parts;
    Geometry share = g;
    share.batch = end - begin, share.first_block = task % channel_parts, share.block_step = channel_parts;
    const auto at = [&](const Array& array) { return array.at(g, result.buffer, index, begin); };
    kernel(share, at(first), at(second), summands && part ? sums + (index * summands + part - 1) * size : at(result));
  });
  for (Index summand = 0; summand < count * summands; ++summand) {
    float* const total = result.at(g, result.buffer, summand / summands, 0);
    for (Index i = 0; i < size; i += kLanes) {
      const int rest = std::min<Index>(size - i, kLanes);
      store(total + i, load(total + i, rest) + load(sums + summand * size + i, rest), rest);
    }
  }
}

XLA_FFI_Error* fail(XLA_FFI_CallFrame* frame, XLA_FFI_Error_Code code, const char* message) {
  XLA_FFI_Error_Create_Args error = {XLA_FFI_Error_Create_Args_STRUCT_SIZE, nullptr, message, code};
  return frame->api->XLA_FFI_Error_Create(&error);
}

// The only attribute holds the geometry and then the number of cores. A kernel with one operand gets it twice.
XLA_FFI_Error* handle(XLA_FFI_CallFrame* frame, Kernel kernel, std::array<Role, 3> roles) {
  if (frame->extension_start && frame->extension_start->type == XLA_FFI_Extension_Metadata) {
    XLA_FFI_Api_Version& version =
        reinterpret_cast<XLA_FFI_Metadata_Extension*>(frame->extension_start)->metadata->api_version;
    version = {XLA_FFI_Api_Version_STRUCT_SIZE, nullptr, XLA_FFI_API_MAJOR, XLA_FFI_API_MINOR};
    return nullptr;
  }
  constexpr size_t kNumbers = offsetof(Geometry, first_block) / sizeof(int);
  const bool complete = frame->args.size > 0 && frame->rets.size == 1 && frame->attrs.size == 1 &&
                        frame->attrs.types[0] == XLA_FFI_AttrType_ARRAY;
  const auto* attribute = complete ? static_cast<XLA_FFI_Array*>(frame->attrs.attrs[0]) : nullptr;
  if (!attribute || attribute->dtype != XLA_FFI_DataType_S32 || attribute->size != kNumbers + 1)
    return fail(frame, XLA_FFI_Error_Code_INVALID_ARGUMENT, "a kernel of ddjax needs its operands and its geometry");
  Geometry g;
  std::memcpy(static_cast<void*>(&g), attribute->data, kNumbers * sizeof(int));
  const auto array = [&](void* buffer, int number) { return Array{*static_cast<XLA_FFI_Buffer*>(buffer), roles[number]}; };
  const Array first = array(frame->args.args[0], 0), second = array(frame->args.args[frame->args.size - 1], 1),
              result = array(frame->rets.rets[0], 2);
  const bool dense = roles[1] == kWeights || roles[2] == kWeights;
  const auto fits = [&](const Array& array) { return array.fits(g, result.buffer); };
  if (!(g.is_valid() && (dense || g.inputs == g.outputs) && fits(first) && fits(second) && fits(result)))
    return fail(frame, XLA_FFI_Error_Code_INVALID_ARGUMENT, "the arrays do not fit the geometry of a kernel of ddjax");
  try {
    run_kernel(kernel, g, dense, first, second, result, Threads(frame, static_cast<int*>(attribute->data)[kNumbers]));
  } catch (const std::bad_alloc&) {
    return fail(frame, XLA_FFI_Error_Code_RESOURCE_EXHAUSTED, "no memory for a convolution");
  }
  return nullptr;
}

}  // namespace

#define EXPORT(name, ...) \
  extern "C" XLA_FFI_Error* ddjax_##name(XLA_FFI_CallFrame* frame) { return handle(frame, name, {__VA_ARGS__}); }

// The roles are those of the two operands and of the result.
EXPORT(convolve, kInput, kWeights, kOutput)
EXPORT(input_gradient, kOutput, kWeights, kInput)
EXPORT(kernel_gradient, kInput, kOutput, kWeights)
EXPORT(depthwise_convolve, kInput, kDepthwiseWeights, kOutput)
EXPORT(depthwise_input_gradient, kOutput, kDepthwiseWeights, kInput)
EXPORT(depthwise_kernel_gradient, kInput, kOutput, kDepthwiseWeights)
EXPORT(channel_moments, kInput, kInput, kMoments)
EXPORT(max_pool, kInput, kInput, kOutput)
EXPORT(max_pool_gradient, kInput, kOutput, kInput)
