// Products of chosen rows of a CSR matrix with vectors. Vectors that meet the same rows, such as the models of one
// device under several step sizes, are interleaved, so that one pass over the rows serves several of them.

#include <stdlib.h>
#include <string.h>

#include "c_interface.h"
#include "threads.h"

namespace {

constexpr size_t kCached = 1 << 18;  // bytes up to which interleaved vectors stay in the cache of a core
constexpr int64_t kTaskEntries = 1 << 15;  // entries of the matrix from which waking a thread pays

template <typename T>
struct Rows {
  const int32_t *starts, *columns;
  const T* values;
  const int32_t* numbers;
  int64_t count, width;
};

// Computes out[l] = X in[l], or Xᵀ in[l], in the first `used` lanes of a Vector. `scratch` holds a Vector per column.
template <typename T, typename Vector, bool Transposed>
void Multiply(const Rows<T> x, const T* const* in, T* const* out, int used, T* scratch) {
  constexpr int Lanes = sizeof(Vector) / sizeof(T);
  if (Lanes == 1) scratch = Transposed ? out[0] : const_cast<T*>(in[0]);
  Vector* wide = reinterpret_cast<Vector*>(scratch);
  if (Transposed) memset(scratch, 0, x.width * sizeof(Vector));
  if (!Transposed && Lanes > 1)
    for (int64_t p = 0; p < x.width; ++p)
      for (int l = 0; l < Lanes; ++l) scratch[p * Lanes + l] = in[l < used ? l : 0][p];
  for (int64_t b = 0; b < x.count; ++b) {
    if (b + 16 < x.count) {  // the rows of a device are scattered over the matrix
      __builtin_prefetch(x.starts + x.numbers[b + 16]);
      const int32_t* ahead = x.starts + x.numbers[b + 6];
      for (int64_t i = ahead[0]; i < int64_t{ahead[1]} + 7; i += 8)
        __builtin_prefetch(x.columns + i), __builtin_prefetch(x.values + i);
    }
    const int64_t first = x.starts[x.numbers[b]], last = x.starts[x.numbers[b] + 1];
    Vector sum = {};
    T lanes[Lanes];
    if (Transposed) {
#pragma GCC unroll 4
      for (int l = 0; l < Lanes; ++l) lanes[l] = in[l < used ? l : 0][b];
      memcpy(&sum, lanes, sizeof sum);
#pragma GCC unroll 2
      for (int64_t i = first; i < last; ++i) wide[x.columns[i]] += x.values[i] * sum;
    } else {
      Vector second = {};
      int64_t i = first;
      for (; i + 1 < last; i += 2)
        sum += x.values[i] * wide[x.columns[i]], second += x.values[i + 1] * wide[x.columns[i + 1]];
      if (i < last) sum += x.values[i] * wide[x.columns[i]];
      sum += second;
      memcpy(lanes, &sum, sizeof sum);
#pragma GCC unroll 4
      for (int l = 0; l < Lanes; ++l)
        if (l < used) out[l][b] = lanes[l];
    }
  }
  if (Transposed && Lanes > 1)
    for (int64_t p = 0; p < x.width; ++p)
      for (int l = 0; l < used; ++l) out[l][p] = scratch[p * Lanes + l];
}

// The operands are the three arrays of the matrix, the row numbers […, B], and the vectors […, P] or […, B]. Their
// leading axes broadcast to those of the result. Each of the `tasks` takes its share of the sets of rows, so results do
// not depend on their number.
template <typename T, bool Transposed>
void MultiplyShare(XLA_FFI_CallFrame* call, int64_t task, int64_t tasks) {
  const auto &numbers = Operand(call, 3), &vectors = Operand(call, 4), &result = Result(call, 0);
  typedef T Four __attribute__((vector_size(4 * sizeof(T))));
  const int axes = result.rank - 1;
  int64_t groups = 1, members = 1;
  for (int a = 0; a < axes; ++a) (numbers.dims[a] == 1 ? members : groups) *= result.dims[a];
  Rows<T> x = {static_cast<int32_t*>(Operand(call, 0).data), static_cast<int32_t*>(Operand(call, 1).data),
               static_cast<T*>(Operand(call, 2).data), nullptr, numbers.dims[axes],
               (Transposed ? result : vectors).dims[axes]};
  const bool interleaves = members > 1 && 4 * x.width * sizeof(T) <= kCached;
  T* scratch = interleaves ? static_cast<T*>(aligned_alloc(64, (x.width / 4 + 1) * 16 * sizeof(T))) : nullptr;
  const int lanes = scratch ? 4 : 1;
  for (int64_t group = groups * task / tasks; group < groups * (task + 1) / tasks; ++group) {
    x.numbers = static_cast<int32_t*>(numbers.data) + group * x.count;
    for (int64_t member = 0; member < members;) {
      const T* in[4];
      T* out[4];
      int used = 0;
      for (; used < lanes && member < members; ++used, ++member) {
        in[used] = static_cast<T*>(vectors.data), out[used] = static_cast<T*>(result.data);
        int64_t g = group, m = member, in_stride = vectors.dims[axes], out_stride = result.dims[axes];
        for (int a = axes - 1; a >= 0; --a) {
          int64_t& rest = numbers.dims[a] == 1 ? m : g;
          const int64_t index = rest % result.dims[a];
          rest /= result.dims[a];
          in[used] += index % vectors.dims[a] * in_stride, out[used] += index * out_stride;
          in_stride *= vectors.dims[a], out_stride *= result.dims[a];
        }
      }
      (used == 1 ? Multiply<T, T, Transposed> : Multiply<T, Four, Transposed>)(x, in, out, used, scratch);
    }
  }
  free(scratch);
}

int64_t CountTasks(XLA_FFI_CallFrame* call) {
  const auto &starts = Operand(call, 0), &values = Operand(call, 2), &numbers = Operand(call, 3);
  int64_t groups = 1;
  for (int a = 0; a < numbers.rank - 1; ++a) groups *= numbers.dims[a];
  const int64_t row_length = 1 + values.dims[values.rank - 1] / starts.dims[starts.rank - 1];
  const int64_t entries = groups * numbers.dims[numbers.rank - 1] * row_length;
  return std::min(groups, entries / kTaskEntries);
}

template <bool Transposed>
void MultiplyInAnyPrecision(XLA_FFI_CallFrame* call) {
  const bool is_double = Result(call, 0).dtype == XLA_FFI_DataType_F64;
  const auto multiply = is_double ? MultiplyShare<double, Transposed> : MultiplyShare<float, Transposed>;
  const int64_t tasks = CountTasks(call);
  if (tasks < 2) return multiply(call, 0, 1);
  Threads(call).run(tasks, [&](int64_t task) { multiply(call, task, tasks); });
}

}  // namespace

EXPORT(sparse_product, MultiplyInAnyPrecision<false>)
EXPORT(sparse_transposed, MultiplyInAnyPrecision<true>)
