// Work that one call of a kernel shares with the idle threads of XLA's pool.
#pragma once

// The headers for smart pointers, threads and clocks of C++ would double the time in which a small kernel compiles.
#include <sched.h>
#include <time.h>

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <new>

#include "xla/ffi/api/c_api.h"

class Threads {
 public:
  // The CPU devices of JAX that are calling kernels divide the `cores` among themselves.
  explicit Threads(XLA_FFI_CallFrame* frame, int cores = kMaxCores) : frame_(frame) {
    std::int64_t pool = 1;
    XLA_FFI_ThreadPool_NumThreads_Args size = {XLA_FFI_ThreadPool_NumThreads_Args_STRUCT_SIZE, nullptr, frame->ctx, &pool};
    XLA_FFI_DeviceOrdinal_Get_Args device = {XLA_FFI_DeviceOrdinal_Get_Args_STRUCT_SIZE, nullptr, frame->ctx, 0};
    succeeds(frame->api->XLA_FFI_ThreadPool_NumThreads(&size)), succeeds(frame->api->XLA_FFI_DeviceOrdinal_Get(&device));
    cores = std::clamp<int>(std::min<std::int64_t>(cores, pool), 1, kMaxCores);
    device_ = device.device_ordinal % cores;
    busy_until_[device_] = INT64_MAX;
    int busy = 1, rank = 0;
    for (std::int64_t device = 0, time = now(); device < cores; ++device)
      if (device != device_ && busy_until_[device] > time) ++busy, rank += device < device_;
    count_ = (cores + rank) / busy;
  }

  ~Threads() { busy_until_[device_] = now() + kPause; }

  int count() const { return count_; }

  // Call `task` with each number below `tasks`, or throw `bad_alloc`. This thread takes whatever no helper has begun,
  // so it never waits for a pool that is occupied.
  template <typename Task>
  void run(std::int64_t tasks, const Task& task) const {
    auto* const work = new Work<Task>{tasks, task};
    for (int helper = 1; helper < std::min<std::int64_t>(count_, tasks); ++helper) {
      const auto help = [](void* data) {
        auto* const work = static_cast<Work<Task>*>(data);
        work->take_tasks();
        work->release();
      };
      ++work->owners;
      XLA_FFI_ThreadPool_Schedule_Args job = {XLA_FFI_ThreadPool_Schedule_Args_STRUCT_SIZE, nullptr, frame_->ctx, help, work};
      if (!succeeds(frame_->api->XLA_FFI_ThreadPool_Schedule(&job))) --work->owners;
    }
    work->take_tasks();
    while (work->done < tasks) sched_yield();
    const bool failed = work->failed;
    work->release();
    if (failed) throw std::bad_alloc();
  }

 private:
  // A helper may begin after `run` has returned. It then finds no task, and the last owner frees the work.
  template <typename Task>
  struct Work {
    std::int64_t tasks;
    Task task;
    std::atomic<std::int64_t> next{0}, done{0}, owners{1};
    std::atomic<bool> failed{false};

    void release() {
      if (--owners == 0) delete this;
    }

    void take_tasks() {
      for (std::int64_t number; (number = next++) < tasks; ++done) {
        try {
          task(number);
        } catch (const std::bad_alloc&) {
          failed = true;
        }
      }
    }
  };

  static std::int64_t now() {
    timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * std::int64_t{1'000'000} + time.tv_nsec / 1000;
  }

  bool succeeds(XLA_FFI_Error* error) const {
    XLA_FFI_Error_Destroy_Args destroy = {XLA_FFI_Error_Destroy_Args_STRUCT_SIZE, nullptr, error};
    if (error) frame_->api->XLA_FFI_Error_Destroy(&destroy);
    return !error;
  }

  static constexpr int kMaxCores = 256, kPause = 2000;  // microseconds between two kernels of a busy device
  static inline std::atomic<std::int64_t> busy_until_[kMaxCores];
  XLA_FFI_CallFrame* const frame_;
  int device_, count_;
};
