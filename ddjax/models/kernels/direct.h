// Convolutions as matrix multiplications over patches that are read in place, and depthwise convolutions.
#pragma once

#include "matmul.h"

// A window that slides along one axis of an image.
struct Axis {
  int input, output, size, stride, dilation, padding;  // `padding` is that before the first pixel

  Index reach() const { return Index(output - 1) * stride + Index(size - 1) * dilation + 1 + padding + input; }
  bool is_valid() const { return std::min({input, output, size, stride, dilation}) > 0 && padding >= 0; }
  int padded() const { return std::max((output - 1) * stride + (size - 1) * dilation + 1, padding + input); }
  int pixel(int place, int tap) const { return place * stride + tap * dilation - padding; }
  int first_tap(int place) const { return divide_up(std::max(-pixel(place, 0), 0), dilation); }
  int end_tap(int place) const { return std::min(size, divide_up(std::max(input - pixel(place, 0), 0), dilation)); }
};

// Images are [batch, height, width, channels]. The steps between the weights say how the kernel is stored.
struct Geometry {
  Axis down, across;
  int batch, inputs, outputs, tap_step, input_step, output_step;
  int first_block = 0, block_step = 1;  // the blocks of output channels that this thread computes

  // Offsets within an image or a kernel have 32 bits.
  bool is_valid() const {
    return down.is_valid() && across.is_valid() && std::min({batch, inputs, outputs}) > 0 &&
           std::min({tap_step, input_step, output_step}) >= 0 &&
           double(down.reach()) * across.reach() * std::max(inputs, outputs) < 1 << 30 &&
           double(batch) * down.output * across.output < 1 << 30;
  }
  int taps() const { return down.size * across.size; }
  int places() const { return down.output * across.output; }
  Index input_size() const { return Index(down.input) * across.input * inputs; }
  Index output_size() const { return Index(places()) * outputs; }
};

// Steps between the numbers of an array along its three axes.
struct Steps {
  Index tap, row, column;
};

// Copy an array [taps, rows, columns] from one layout to another, in blocks that stay in the cache.
inline void rearrange(int taps, int rows, int columns, const float* from, Steps source, float* to, Steps target) {
  if (target.row == 1 && target.column != 1) {
    std::swap(rows, columns), std::swap(source.row, source.column), std::swap(target.row, target.column);
  }
  const int width = source.column == 1 && target.column == 1 ? columns : 8;
  for (int r0 = 0; r0 < rows; r0 += 16) {
    for (int c0 = 0; c0 < columns; c0 += width) {
      const int count = std::min(width, columns - c0);
      for (int r = r0; r < std::min(r0 + 16, rows); ++r) {
        for (int t = 0; t < taps; ++t) {
          const float* in = from + t * source.tap + r * source.row + c0 * source.column;
          float* out = to + t * target.tap + r * target.row + c0 * target.column;
          if (count == 8) {
            UNROLL for (int c = 0; c < 8; ++c) out[c * target.column] = in[c * source.column];
          } else if (width == 8) {
            for (int c = 0; c < count; ++c) out[c * target.column] = in[c * source.column];
          } else {
            std::copy_n(in, count, out);
          }
        }
      }
    }
  }
}

// Where the patches of a few padded images lie: the corner of each patch, and each of its numbers from the corner.
struct Patches {
  const Geometry& g;
  int row, image, images;
  Offsets corners, entries, results;

  explicit Patches(const Geometry& g)
      : g(g), row(g.across.padded() * g.inputs), image(g.down.padded() * row),
        images(std::clamp(std::min(512 / g.places(), (1 << 30) / std::max(image, int(g.output_size()))), 1, g.batch)),
        results(multiples(images * g.places(), g.outputs)) {
    for (int n = 0; n < images; ++n)
      for (int i = 0; i < g.down.output; ++i)
        for (int j = 0; j < g.across.output; ++j)
          corners.push_back(n * image + i * g.down.stride * row + j * g.across.stride * g.inputs);
    for (int i = 0; i < g.down.size; ++i)
      for (int j = 0; j < g.across.size; ++j)
        for (int c = 0; c < g.inputs; ++c)
          entries.push_back(i * g.down.dilation * row + j * g.across.dilation * g.inputs + c);
  }

  bool has_padding() const { return image != g.input_size(); }

  // Call `copy(offset among the images, offset among the padded images, length)` for each row of `count` images.
  template <class Copy>
  void for_rows(int count, Copy copy) const {
    const Index length = Index(g.across.input) * g.inputs;
    for (Index n = 0; n < count; ++n)
      for (int i = 0; i < g.down.input; ++i)
        copy(n * g.input_size() + i * length, n * image + (i + g.down.padding) * row + g.across.padding * g.inputs,
             length);
  }

  // Call `use(first image, number of patches, padded images)` for all images, a few at a time.
  template <class Use>
  void for_images(const float* x, Use use) const {
    float* padded = has_padding() ? scratch(0, Index(images) * image) : nullptr;
    if (padded) std::fill_n(padded, Index(images) * image, 0.f);
    for (int first = 0; first < g.batch; first += images) {
      const int count = std::min(images, g.batch - first);
      const float* from = x + first * g.input_size();
      if (padded) for_rows(count, [&](Index a, Index b, Index length) { std::copy_n(from + a, length, padded + b); });
      use(first, count * g.places(), padded ? padded : from);
    }
  }
};

inline Steps stored_steps(const Geometry& g) { return {g.tap_step, g.input_step, g.output_step}; }
inline Steps matrix_steps(const Geometry& g) { return {Index(g.inputs) * g.outputs, g.outputs, 1}; }

// Return the kernel as [taps, inputs, outputs].
inline const float* kernel_matrix(const Geometry& g, const float* kernel) {
  if (g.output_step == 1) return kernel;
  float* matrix = scratch(1, g.taps() * matrix_steps(g).tap);
  rearrange(g.taps(), g.inputs, g.outputs, kernel, stored_steps(g), matrix, matrix_steps(g));
  return matrix;
}

inline void convolve_direct(const Geometry& g, const float* x, const float* kernel, float* y) {
  const Patches p(g);
  const Offsets rows = multiples(p.entries.size(), g.outputs);
  const float* matrix = kernel_matrix(g, kernel);
  p.for_images(x, [&](int first, int count, const float* padded) {
    multiply(count, g.outputs, rows.size(), {padded, p.corners.data(), p.entries.data()}, {matrix, rows.data()},
             {y + first * g.output_size(), p.results.data()}, false);
  });
}

inline void direct_kernel_gradient(const Geometry& g, const float* x, const float* dy, float* gradient) {
  const Patches p(g);
  const Offsets rows = multiples(p.entries.size(), g.outputs);
  float* matrix = g.output_step == 1 ? gradient : scratch(1, g.taps() * matrix_steps(g).tap);
  p.for_images(x, [&](int first, int count, const float* padded) {
    multiply(rows.size(), g.outputs, count, {padded, p.entries.data(), p.corners.data()},
             {dy + first * g.output_size(), p.results.data()}, {matrix, rows.data()}, first > 0);
  });
  if (matrix != gradient) rearrange(g.taps(), g.inputs, g.outputs, matrix, matrix_steps(g), gradient, stored_steps(g));
}

// Each output pixel adds its gradient to its patch, a row of the kernel at a time, so that strides waste no work.
inline void direct_input_gradient(const Geometry& g, const float* dy, const float* kernel, float* dx) {
  const Patches p(g);
  const int entries = p.entries.size(), run = g.across.dilation == 1 ? g.across.size * g.inputs : g.inputs;
  const Offsets rows = multiples(g.outputs, entries), columns = multiples(g.outputs, 1);
  float* matrix = scratch(1, Index(g.outputs) * entries);
  rearrange(g.taps(), g.inputs, g.outputs, kernel, stored_steps(g), matrix, {g.inputs, 1, entries});
  Offsets corners, results;
  for (int first = 0; first < g.batch; first += p.images) {
    const int count = std::min(p.images, g.batch - first), places = count * g.places();
    if (int(corners.size()) != places) {
      // A CPU waits if it reads a vector that overlaps one just written, so successive patches are of different images.
      corners.resize(places), results.resize(places);
      for (int i = 0; i < places; ++i) {
        const int patch = g.inputs % kLanes ? i % count * g.places() + i / count : i;
        corners[i] = p.corners[patch], results[i] = p.results[patch];
      }
    }
    float* to = dx + first * g.input_size();
    float* padded = p.has_padding() ? scratch(0, Index(p.images) * p.image) : to;
    std::fill_n(padded, Index(count) * p.image, 0.f);
    for (int entry = 0; entry < entries; entry += run) {
      multiply(places, run, g.outputs, {dy + first * g.output_size(), results.data(), columns.data()},
               {matrix + entry, rows.data()}, {padded + p.entries[entry], corners.data()}, true);
    }
    if (padded != to) p.for_rows(count, [&](Index a, Index b, Index n) { std::copy_n(padded + b, n, to + a); });
  }
}

// The window at one output pixel, without the taps that see padding.
struct Window {
  const Geometry& g;
  Index corner;
  int top, bottom, left, right;

  // Call `visit(offset of the input pixel, number of the tap)`.
  template <class Visit>
  INLINE void for_taps(Visit visit) const {
    const Index down = Index(g.down.dilation) * g.across.input * g.inputs, across = g.across.dilation * g.inputs;
    for (int a = top; a < bottom; ++a)
      for (int b = left; b < right; ++b) visit(corner + a * down + b * across, a * g.across.size + b);
  }
};

// Call `visit(window, offset of the output pixel, first channel, remaining channels)` for each vector of the output.
template <class Visit>
INLINE void for_windows(const Geometry& g, Visit visit) {
  Offsets left, right;
  for (int j = 0; j < g.across.output; ++j) left.push_back(g.across.first_tap(j)), right.push_back(g.across.end_tap(j));
  Index place = 0;
  for (Index n = 0; n < g.batch; ++n) {
    for (int i = 0; i < g.down.output; ++i) {
      const Index row = (n * g.down.input + g.down.pixel(i, 0)) * g.across.input;
      const int top = g.down.first_tap(i), bottom = g.down.end_tap(i);
      for (int j = 0; j < g.across.output; ++j, place += g.inputs) {
        const Window window{g, (row + g.across.pixel(j, 0)) * g.inputs, top, bottom, left[j], right[j]};
        for (int c = 0; c < g.inputs; c += kLanes) visit(window, place, c, g.inputs - c);
      }
    }
  }
}

// Depthwise kernels are [taps, channels].
inline void depthwise_convolve(const Geometry& g, const float* x, const float* kernel, float* y) {
  for_windows(g, [&](const Window& window, Index place, int c, int count) {
    Vector sum = {};
    window.for_taps([&](Index at, int tap) { sum += load(x + at + c, count) * load(kernel + tap * g.inputs + c, count); });
    store(y + place + c, sum, count);
  });
}

inline void depthwise_input_gradient(const Geometry& g, const float* dy, const float* kernel, float* dx) {
  Geometry image = g;
  image.batch = 1;
  for (int n = 0; n < g.batch; ++n, dy += g.output_size(), dx += g.input_size()) {
    std::fill_n(dx, g.input_size(), 0.f);
    for_windows(image, [&](const Window& window, Index place, int c, int count) {
      const Vector gradient = load(dy + place + c, count);
      window.for_taps([&](Index at, int tap) {
        store(dx + at + c, load(dx + at + c, count) + gradient * load(kernel + tap * g.inputs + c, count), count);
      });
    });
  }
}

inline void depthwise_kernel_gradient(const Geometry& g, const float* x, const float* dy, float* gradient) {
  std::fill_n(gradient, g.taps() * g.inputs, 0.f);
  for_windows(g, [&](const Window& window, Index place, int c, int count) {
    const Vector output = load(dy + place + c, count);
    window.for_taps([&](Index at, int tap) {
      float* to = gradient + tap * g.inputs + c;
      store(to, load(to, count) + output * load(x + at + c, count), count);
    });
  });
}
