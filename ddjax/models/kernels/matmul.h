// Vectors of the widest kind that the CPU has, and the matrix multiplication on which all convolutions rest.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <vector>

#if defined(__AVX512F__)
#include <immintrin.h>
constexpr int kLanes = 16, kPanel = 4;  // kPanel: vectors in a row of the tile that stays in registers
#elif defined(__AVX__)
constexpr int kLanes = 8, kPanel = 2;
#elif defined(__aarch64__)
constexpr int kLanes = 4, kPanel = 4;
#else
constexpr int kLanes = 4, kPanel = 2;
#endif

#define INLINE inline __attribute__((always_inline))
#define LAMBDA(...) [&](__VA_ARGS__) __attribute__((always_inline))
#define UNROLL _Pragma("GCC unroll 8")

using Index = std::int64_t;
using Offsets = std::vector<int>;
typedef float Vector __attribute__((vector_size(4 * kLanes)));

INLINE int divide_up(int a, int b) { return (a + b - 1) / b; }

INLINE Vector load(const float* from) {
  Vector value;
  std::memcpy(&value, from, sizeof value);
  return value;
}

INLINE void store(float* to, Vector value) { std::memcpy(to, &value, sizeof value); }

// These two touch only the first `count` numbers, if a vector has more.
INLINE Vector load(const float* from, int count) {
#if defined(__AVX512F__)
  return _mm512_maskz_loadu_ps((1 << std::min(count, kLanes)) - 1, from);
#else
  if (count >= kLanes) return load(from);
  Vector value = {};
  for (int lane = 0; lane < count; ++lane) value[lane] = from[lane];
  return value;
#endif
}

INLINE void store(float* to, Vector value, int count) {
#if defined(__AVX512F__)
  _mm512_mask_storeu_ps(to, (1 << std::min(count, kLanes)) - 1, value);
#else
  if (count >= kLanes) return store(to, value);
  for (int lane = 0; lane < count; ++lane) to[lane] = value[lane];
#endif
}

// Aligned memory that a thread keeps from call to call; `slot` tells apart the buffers of one call.
inline float* scratch(int slot, Index size) {
  thread_local std::vector<Vector> buffers[5];
  if (Index(buffers[slot].size()) * kLanes < size) buffers[slot] = std::vector<Vector>(size / kLanes + 1);
  return reinterpret_cast<float*>(buffers[slot].data());
}

inline Offsets multiples(int count, int step) {
  Offsets offsets(count);
  for (int i = 0; i < count; ++i) offsets[i] = i * step;
  return offsets;
}

// A matrix with the entries `data[rows[i] + columns[j]]`. Rows may overlap, so the patches of an image need no copy.
struct Gathered {
  const float* data;
  const int *rows, *columns;
};

// A matrix with the entries `data[rows[i] + j]`.
template <class Number>
struct Rows {
  Number* data;
  const int* rows;
};

// Multiply `m` rows of `a` by a packed panel of `k` rows and `n` columns, a tile of kRows rows at a time.
template <int kRows, int kVectors>
void multiply_panel(int m, int n, int k, Gathered a, const Vector* panel, Rows<float> c, bool add) {
  for (int first = 0; first < m; first += kRows) {
    const float* rows[kRows];
    Vector sums[kRows][kVectors];
    UNROLL for (int r = 0; r < kRows; ++r) {
      rows[r] = a.data + a.rows[std::min(first + r, m - 1)];
      UNROLL for (int v = 0; v < kVectors; ++v) sums[r][v] = Vector{};
    }
    for (int i = 0; i < k; ++i) {
      const Index column = a.columns[i];
      UNROLL for (int r = 0; r < kRows; ++r) {
        UNROLL for (int v = 0; v < kVectors; ++v) sums[r][v] += rows[r][column] * panel[i * kVectors + v];
      }
    }
    UNROLL for (int r = 0; r < kRows; ++r) {
      if (first + r >= m) break;
      float* to = c.data + c.rows[first + r];
      UNROLL for (int v = 0; v < kVectors; ++v, to += kLanes) {
        const int count = v + 1 < kVectors ? kLanes : n - v * kLanes;
        store(to, add ? sums[r][v] + load(to, count) : sums[r][v], count);
      }
    }
  }
}

// Compute `c = a b`, or add the product to `c`, for `a` [m, k] and `b` [k, n]. The order of each sum depends only on
// `n` and `k`, so the result for an example does not depend on the other examples of its batch.
inline void multiply(int m, int n, int k, Gathered a, Rows<const float> b, Rows<float> c, bool add) {
  constexpr int kPanelVectors = 5120 / kLanes, kBlockRows = 528;  // for the first and the second level of the cache
  Vector panel[kPanelVectors];
  for (int m0 = 0; m0 < m; m0 += kBlockRows) {
    for (int n0 = 0; n0 < n; n0 += kPanel * kLanes) {
      const int width = std::min(n - n0, kPanel * kLanes), vectors = divide_up(width, kLanes);
      const int step = divide_up(k, divide_up(k, kPanelVectors / vectors));
      const auto run = vectors == kPanel ? multiply_panel<6, kPanel>
                       : vectors == 1    ? multiply_panel<8, 1>
                       : vectors == 2    ? multiply_panel<8, 2>
                                         : multiply_panel<8, 3>;
      for (int k0 = 0; k0 < k; k0 += step) {
        const int depth = std::min(step, k - k0);
        for (int i = 0; i < depth; ++i) {
          const float* row = b.data + b.rows[k0 + i] + n0;
          for (int v = 0; v < vectors; ++v) panel[i * vectors + v] = load(row + v * kLanes, width - v * kLanes);
        }
        run(std::min(kBlockRows, m - m0), width, depth, {a.data, a.rows + m0, a.columns + k0}, panel,
            {c.data + n0, c.rows + m0}, add || k0);
      }
    }
  }
}
