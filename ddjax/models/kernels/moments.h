// The sums over images that normalization layers and their gradients need.
#pragma once

#include "direct.h"

// Set `mean` [channels] to the mean of `term(offset, channel, count)` over the pixels of an image. Blocks of pixels
// keep the reads sequential and the rounding errors small.
template <class Term>
INLINE void average_pixels(int pixels, int channels, float* mean, Term term) {
  std::fill_n(mean, channels, 0.f);
  for (int first = 0; first < pixels; first += 16) {
    const int end = std::min(first + 16, pixels);
    for (int c = 0; c < channels; c += kLanes) {
      const int count = channels - c;
      Vector sum = {};
      for (int pixel = first; pixel < end; ++pixel) sum += term(Index(pixel) * channels + c, c, count);
      store(mean + c, load(mean + c, count) + sum, count);
    }
  }
  for (int c = 0; c < channels; ++c) mean[c] /= pixels;
}

// For each image and channel: the mean of `u`, and the covariance of `u` and `v`, as [batch, 2, 1, channels].
inline void channel_moments(const Geometry& g, const float* u, const float* v, float* moments) {
  const int pixels = g.down.input * g.across.input, channels = g.inputs;
  for (int image = 0; image < g.batch; ++image, u += g.input_size(), v += g.input_size(), moments += 2 * channels) {
    float *mean_u = moments, *mean_v = u == v ? mean_u : scratch(0, channels);
    average_pixels(pixels, channels, mean_u, LAMBDA(Index at, int, int count) { return load(u + at, count); });
    if (u != v) average_pixels(pixels, channels, mean_v, LAMBDA(Index at, int, int count) { return load(v + at, count); });
    average_pixels(pixels, channels, moments + channels, LAMBDA(Index at, int c, int count) {
      return (load(u + at, count) - load(mean_u + c, count)) * (load(v + at, count) - load(mean_v + c, count));
    });
  }
}
