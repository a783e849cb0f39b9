// Threefry-2x32 with 20 rounds (Salmon, Moraes, Dror, Shaw, SC 2011), the hash behind JAX's random numbers.

#include "c_interface.h"

namespace {

template <int... Bits>
inline void Mix(uint32_t& x, uint32_t& y) {
  ((x += y, y = (y << Bits | y >> (32 - Bits)) ^ x), ...);
}

[[gnu::always_inline]] inline void Hash(uint32_t a, uint32_t b, uint32_t counter, uint32_t& x, uint32_t& y) {
  const uint32_t c = a ^ b ^ 0x1BD11BDA;
  x = a, y = counter + b;
  Mix<13, 15, 26, 6>(x, y), x += b, y += c + 1;
  Mix<17, 29, 16, 24>(x, y), x += c, y += a + 2;
  Mix<13, 15, 26, 6>(x, y), x += a, y += b + 3;
  Mix<17, 29, 16, 24>(x, y), x += b, y += c + 4;
  Mix<13, 15, 26, 6>(x, y), x += c, y += a + 5;
}

// Hashes n consecutive counters with each of K keys. The operands are the keys [K or 1, 2] and the first counters
// [K or 1]. The result has both words of each hash, [K, n, 2], or their exclusive or, [K, n, 1].
void HashCounters(XLA_FFI_CallFrame* call) {
  const auto &keys = Operand(call, 0), &counters = Operand(call, 1), &result = Result(call, 0);
  const int64_t count = result.dims[1], words = result.dims[2];
  for (int64_t k = 0; k < result.dims[0]; ++k) {
    const uint32_t* key = static_cast<uint32_t*>(keys.data) + (keys.dims[0] > 1 ? 2 * k : 0);
    const uint32_t a = key[0], b = key[1], first = static_cast<uint32_t*>(counters.data)[counters.dims[0] > 1 ? k : 0];
    uint32_t* out = static_cast<uint32_t*>(result.data) + k * count * words;
    if (words == 2) {
      for (int64_t i = 0; i < count; ++i) Hash(a, b, first + i, out[2 * i], out[2 * i + 1]);
      continue;
    }
#pragma omp simd
    for (int64_t i = 0; i < count; ++i) {
      uint32_t x, y;
      Hash(a, b, first + i, x, y);
      out[i] = x ^ y;
    }
  }
}

}  // namespace

EXPORT(threefry, HashCounters)
