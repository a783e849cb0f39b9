// Winograd's convolution F(4×4, 3×3) (Lavin and Gray, CVPR 2016), for strides of 1 and multiples of 16 channels.
//
// A tile of 4×4 outputs is Aᵀ [(G w Gᵀ) ⊙ (Bᵀ x B)] A, which takes 36 multiplications in place of 144. With the sum
// over channels, each of the 36 points is one matrix multiplication [tiles, inputs] × [inputs, outputs].
#pragma once

#include "direct.h"

constexpr int kPoints = 36, kChannelBlock = 64;
constexpr float kBt[6][6] = {{4, 0, -5, 0, 1, 0},  {0, -4, -4, 1, 1, 0}, {0, 4, -4, -1, 1, 0},
                             {0, -2, -1, 2, 1, 0}, {0, 2, -1, -2, 1, 0}, {0, 4, 0, -5, 0, 1}};
constexpr float kG[6][3] = {{1. / 4, 0, 0},             {-1. / 6, -1. / 6, -1. / 6}, {-1. / 6, 1. / 6, -1. / 6},
                            {1. / 24, 1. / 12, 1. / 6}, {1. / 24, -1. / 12, 1. / 6}, {0, 0, 1}};
constexpr float kAt[4][6] = {{1, 1, 1, 1, 1, 0}, {0, 1, -1, 2, -2, 0}, {0, 1, 1, 4, 4, 0}, {0, 1, -1, 8, -8, 1}};

// Compute `M X Mᵀ` for a matrix `M` [kOut, kIn], whose zeros the compiler leaves out.
template <int kOut, int kIn, class Entry, class Read, class Write>
INLINE void transform(Entry entry, Read read, Write write) {
  const auto combine = LAMBDA(int row, const Vector* values) {
    Vector sum = -Vector{};  // adding −0 changes nothing, so the compiler drops that addition
    UNROLL for (int i = 0; i < kIn; ++i) if (entry(row, i) != 0) sum += entry(row, i) * values[i];
    return sum;
  };
  Vector half[kOut][kIn];
  UNROLL for (int j = 0; j < kIn; ++j) {
    Vector column[kIn];
    UNROLL for (int i = 0; i < kIn; ++i) column[i] = read(i, j);
    UNROLL for (int i = 0; i < kOut; ++i) half[i][j] = combine(i, column);
  }
  UNROLL for (int i = 0; i < kOut; ++i) {
    UNROLL for (int j = 0; j < kOut; ++j) write(i, j, combine(j, half[i]));
  }
}

// An array [kPoints, rows, columns], padded so that neither rows nor points compete for the same sets of the cache.
struct Points {
  float* data;
  Index step;
  Offsets rows;

  Points(int slot, int count, int columns, Index copies = 1)
      : step(Index(count) * (columns + 16) / 32 * 32 + 48), rows(multiples(count, columns + 16)) {
    data = scratch(slot, copies * kPoints * step);
  }
  INLINE float* at(int i, int j, int row, int column) const { return data + (i * 6 + j) * step + rows[row] + column; }
};

inline int count_tiles(const Geometry& g) {
  return g.batch * divide_up(g.down.output, 4) * divide_up(g.across.output, 4);
}

// Call `visit(t, c, pixel)` for `count` tiles and for each vector of `width` channels, in the inputs if the side of a
// tile is 6, and in the outputs if it is 4. `pixel(i, j, use)` calls `use` with the address of a pixel in the image.
template <int kSide, class Number, class Visit>
INLINE void for_tiles(const Geometry& g, Number* images, int first, int count, int width, Visit visit) {
  constexpr bool input = kSide == 6;
  const int across = divide_up(g.across.output, 4), down = divide_up(g.down.output, 4);
  const int rows = input ? g.down.input : g.down.output, columns = input ? g.across.input : g.across.output;
  const Index channels = input ? g.inputs : g.outputs, line = columns * channels;
  for (int t = 0; t < count; ++t) {
    const int tile = first + t, top = tile / across % down * 4 - input * g.down.padding;
    const int left = tile % across * 4 - input * g.across.padding;
    const Index corner = (Index(tile / across / down) * rows + top) * line + left * channels;
    const bool whole = top >= 0 && left >= 0 && top + kSide <= rows && left + kSide <= columns;
    for (int c = 0; c < width; c += kLanes) {
      const auto address = LAMBDA(int i, int j) { return images + (corner + c + i * line + j * channels); };
      UNROLL for (int i = kSide; i < kSide + 4; ++i) {  // the tile below
        UNROLL for (int j = 0; j < 4; ++j) __builtin_prefetch(address(i, j + input), 0, 2);
      }
      if (whole) visit(t, c, LAMBDA(int i, int j, auto use) { use(address(i, j)); });
      else visit(t, c, LAMBDA(int i, int j, auto use) {
        if (unsigned(top + i) < unsigned(rows) && unsigned(left + j) < unsigned(columns)) use(address(i, j));
      });
    }
  }
}

// Transform tiles of images into points, with the matrix [6, kSide] whose entries `entry` gives.
template <int kSide, class Entry>
inline void transform_tiles(const Geometry& g, const float* images, int first, int count, int width, const Points& to,
                            Entry entry) {
  const Index step = to.step;
  for_tiles<kSide>(g, images, first, count, width, LAMBDA(int t, int c, auto pixel) {
    float* const points = to.at(0, 0, t, c);
    const auto read = LAMBDA(int i, int j) {
      Vector value = {};
      pixel(i, j, LAMBDA(const float* at) { value = load(at); });
      return value;
    };
    transform<6, kSide>(entry, read, LAMBDA(int i, int j, Vector value) { store(points + (i * 6 + j) * step, value); });
  });
}

// Compute `c = a b`, or `c += aᵀ b` if transposed, for one point of a layer with 16 inputs and 16 outputs. One of the
// factors or the product stays in registers, and all offsets are constants, which `multiply` cannot offer.
template <bool kTransposed>
inline void multiply_narrow(int tiles, const float* a, const float* b, float* c, bool add) {
  constexpr int kRow = 32;
  Vector square[16];
  _Pragma("GCC unroll 16") for (int i = 0; i < 16; ++i)
    square[i] = !kTransposed ? load(b + i * kRow) : add ? load(c + i * kRow) : Vector{};
  for (int t = 0; t < tiles; ++t, a += kRow) {
    if (kTransposed) {
      const Vector row = load(b + t * kRow);
      _Pragma("GCC unroll 16") for (int i = 0; i < 16; ++i) square[i] += a[i] * row;
    } else {
      Vector sums[2] = {a[0] * square[0], a[1] * square[1]};
      _Pragma("GCC unroll 16") for (int i = 2; i < 16; ++i) sums[i % 2] += a[i] * square[i];
      store(c + t * kRow, sums[0] + sums[1]);
    }
  }
  if (kTransposed) _Pragma("GCC unroll 16") for (int i = 0; i < 16; ++i) store(c + i * kRow, square[i]);
}

inline bool is_narrow(const Geometry& g) { return kLanes == 16 && g.inputs == 16 && g.outputs == 16; }

inline void transform_inputs(const Geometry& g, const float* x, int first, int count, const Points& to) {
  transform_tiles<6>(g, x, first, count, g.inputs, to, LAMBDA(int i, int j) { return kBt[i][j]; });
}

// The transformed weights are four times as many, so they are made block by block, and kept only if more tiles follow.
struct WeightBlocks {
  Points points;
  float *const start, *const plain;
  const bool kept;
  const Steps steps = {kChannelBlock * kChannelBlock + 16, kChannelBlock, 1};  // of `plain`, a block of the kernel

  WeightBlocks(const Geometry& g, bool kept)
      : points(1, std::min(g.inputs, kChannelBlock), std::min(g.outputs, kChannelBlock),
               kept ? divide_up(g.inputs, kChannelBlock) * divide_up(g.outputs, kChannelBlock * g.block_step) : 1),
        start(points.data), plain(scratch(3, 9 * (kChannelBlock * kChannelBlock + 16))), kept(kept) {}
  void select(int block) { points.data = start + kept * block * kPoints * points.step; }
  INLINE float* tap(int i, int j, int c, int o) const { return plain + (i * 3 + j) * steps.tap + c * steps.row + o; }
};

inline void convolve_winograd(const Geometry& g, const float* x, const float* kernel, float* y) {
  const int tiles = count_tiles(g), most = std::max(g.inputs, g.outputs) <= 64 ? 24 : g.inputs <= 128 ? 48 : 132;
  const int block = std::min(tiles, most);
  const Points inputs(0, block, g.inputs), sums(2, block, std::min(g.outputs, kChannelBlock));
  const Offsets columns = multiples(kChannelBlock, 1);
  WeightBlocks weights(g, tiles > block);
  const Points& u = weights.points;
  for (int first = 0; first < tiles; first += block) {
    const int count = std::min(block, tiles - first);
    transform_inputs(g, x, first, count, inputs);
    for (int o0 = g.first_block * kChannelBlock, number = 0; o0 < g.outputs; o0 += g.block_step * kChannelBlock) {
      const int width = std::min(kChannelBlock, g.outputs - o0);
      for (int c0 = 0; c0 < g.inputs; c0 += kChannelBlock) {
        const int depth = std::min(kChannelBlock, g.inputs - c0);
        weights.select(number++);
        if (first == 0) {
          const float* from = kernel + Index(c0) * g.input_step + Index(o0) * g.output_step;
          rearrange(9, depth, width, from, stored_steps(g), weights.plain, weights.steps);
          for (int c = 0; c < depth; ++c)
            for (int o = 0; o < width; o += kLanes)
              transform<6, 3>(LAMBDA(int i, int j) { return kG[i][j]; },
                              LAMBDA(int i, int j) { return load(weights.tap(i, j, c, o)); },
                              LAMBDA(int i, int j, Vector value) { store(u.at(i, j, c, o), value); });
        }
        for (int p = 0; p < kPoints; ++p)
          if (is_narrow(g))
            multiply_narrow<false>(count, inputs.at(0, p, 0, 0), u.at(0, p, 0, 0), sums.at(0, p, 0, 0), false);
          else
            multiply(count, width, depth, {inputs.at(0, p, 0, c0), inputs.rows.data(), columns.data()},
                     {u.at(0, p, 0, 0), u.rows.data()}, {sums.at(0, p, 0, 0), sums.rows.data()}, c0 > 0);
      }
      const Index step = sums.step;
      for_tiles<4>(g, y + o0, first, count, width, LAMBDA(int t, int o, auto pixel) {
        const float* const points = sums.at(0, 0, t, o);
        transform<4, 6>(LAMBDA(int i, int j) { return kAt[i][j]; },
                        LAMBDA(int i, int j) { return load(points + (i * 6 + j) * step); },
                        LAMBDA(int i, int j, Vector value) { pixel(i, j, LAMBDA(float* at) { store(at, value); }); });
      });
    }
  }
}

// The gradient of the inputs is the convolution of the output's gradient with the mirrored and transposed kernel.
inline void winograd_input_gradient(const Geometry& g, const float* dy, const float* kernel, float* dx) {
  Geometry back = g;
  for (Axis* axis : {&back.down, &back.across}) std::swap(axis->input, axis->output), axis->padding = 2 - axis->padding;
  std::swap(back.inputs, back.outputs), std::swap(back.input_step, back.output_step), back.tap_step = -g.tap_step;
  convolve_winograd(back, dy, kernel + 8 * Index(g.tap_step), dx);
}

inline void winograd_kernel_gradient(const Geometry& g, const float* x, const float* dy, float* gradient) {
  const int tiles = count_tiles(g), block = std::min(tiles, std::max(g.inputs, g.outputs) <= 64 ? 32 : g.inputs <= 128 ? 64 : 128);
  const Points inputs(0, block, g.inputs), outputs(2, block, std::min(g.outputs, kChannelBlock));
  const Offsets channels = multiples(kChannelBlock, 1);
  WeightBlocks weights(g, tiles > block);
  const Points& u = weights.points;
  for (int first = 0; first < tiles; first += block) {
    const int count = std::min(block, tiles - first);
    transform_inputs(g, x, first, count, inputs);
    for (int o0 = g.first_block * kChannelBlock, number = 0; o0 < g.outputs; o0 += g.block_step * kChannelBlock) {
      const int width = std::min(kChannelBlock, g.outputs - o0);
      transform_tiles<4>(g, dy + o0, first, count, width, outputs, LAMBDA(int i, int j) { return kAt[j][i]; });
      for (int c0 = 0; c0 < g.inputs; c0 += kChannelBlock) {
        const int depth = std::min(kChannelBlock, g.inputs - c0);
        weights.select(number++);
        for (int p = 0; p < kPoints; ++p)
          if (is_narrow(g))
            multiply_narrow<true>(count, inputs.at(0, p, 0, 0), outputs.at(0, p, 0, 0), u.at(0, p, 0, 0), first > 0);
          else
            multiply(depth, width, count, {inputs.at(0, p, 0, c0), channels.data(), inputs.rows.data()},
                     {outputs.at(0, p, 0, 0), outputs.rows.data()}, {u.at(0, p, 0, 0), u.rows.data()}, first > 0);
        if (first + count < tiles) continue;
        for (int c = 0; c < depth; ++c)
          for (int o = 0; o < width; o += kLanes)
            transform<3, 6>(LAMBDA(int i, int j) { return kG[j][i]; },
                            LAMBDA(int i, int j) { return load(u.at(i, j, c, o)); },
                            LAMBDA(int i, int j, Vector value) { store(weights.tap(i, j, c, o), value); });
        float* to = gradient + Index(c0) * g.input_step + Index(o0) * g.output_step;
        rearrange(9, depth, width, weights.plain, weights.steps, to, stored_steps(g));
      }
    }
  }
}
