// Max pooling and its gradient.
#pragma once

#include <limits>

#include "direct.h"

// A window of 2×2 pixels without padding, the usual case, for which the loops over taps unroll.
struct Block {
  Index corner, down, across;

  template <class Visit>
  INLINE void for_taps(Visit visit) const {
    visit(corner, 0), visit(corner + across, 1), visit(corner + down, 2), visit(corner + down + across, 3);
  }
};

inline bool has_blocks(const Geometry& g) {
  const auto halves = [](const Axis& a) {
    return a.size == 2 && a.stride == 2 && a.dilation == 1 && !a.padding && a.input == 2 * a.output;
  };
  return halves(g.down) && halves(g.across);
}

// Like `for_windows`, with a `Block` in place of each window where possible.
template <class Visit>
INLINE void for_pools(const Geometry& g, Visit visit) {
  if (!has_blocks(g)) return for_windows(g, visit);
  const int channels = g.inputs, places = g.across.output;
  const Index rows = Index(g.batch) * g.down.output, row = Index(g.across.input) * channels;
  for (Index i = 0; i < rows; ++i)
    for (int c = 0; c < channels; c += kLanes)
      for (int j = 0; j < places; ++j)
        visit(Block{2 * (i * row + j * channels), row, channels}, (i * places + j) * channels, c, channels - c);
}

template <class Pool>
INLINE Vector window_maximum(const Pool& window, const float* x, int count) {
  Vector most = Vector{} - std::numeric_limits<float>::infinity();
  window.for_taps(LAMBDA(Index at, int) {
    const Vector value = load(x + at, count);
    most = value > most ? value : most;
    most = value != value ? value : most;  // NaN stays, so that a run notices divergence
  });
  return most;
}

// Take `v` at the pixel of each window at which `x` is largest; the derivative of pooling is the same with a tangent.
inline void max_pool(const Geometry& g, const float* x, const float* v, float* y) {
  for_pools(g, LAMBDA(const auto& window, Index place, int c, int count) {
    Vector most = window_maximum(window, x + c, count), chosen = v == x ? most : Vector{};
    if (v != x) window.for_taps(LAMBDA(Index at, int) {
      const auto largest = load(x + at + c, count) == most;
      chosen = largest ? load(v + at + c, count) : chosen;
      most = largest ? Vector{} + std::numeric_limits<float>::quiet_NaN() : most;  // no later pixel equals it
    });
    store(y + place + c, chosen, count);
  });
}

// Of equal values in a window, the first has the gradient, as in PyTorch.
inline void max_pool_gradient(const Geometry& g, const float* x, const float* dy, float* dx) {
  const bool once = has_blocks(g);
  if (!once) std::fill_n(dx, g.batch * g.input_size(), 0.f);
  for_pools(g, LAMBDA(const auto& window, Index place, int c, int count) {
    const Vector most = window_maximum(window, x + c, count);
    Vector remaining = load(dy + place + c, count);
    window.for_taps(LAMBDA(Index at, int) {
      const Vector gradient = load(x + at + c, count) == most ? remaining : Vector{};
      store(dx + at + c, once ? gradient : gradient + load(dx + at + c, count), count);
      remaining -= gradient;
    });
  });
}
