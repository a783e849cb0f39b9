// Work that one call of a kernel shares with the idle threads of XLA's pool.
#pragma once

#include <algorithm>
#include <atomic>
#include <chrono>
#include <functional>
#include <limits>
#include <memory>
#include <new>
#include <thread>

#include "xla/ffi/api/c_api.h"

class Threads {
 public:
  // The CPU devices of JAX that are calling kernels divide the `cores` among themselves.
  Threads(XLA_FFI_CallFrame* frame, int cores) : frame_(frame) {
    std::int64_t pool = 1;
    XLA_FFI_ThreadPool_NumThreads_Args size = {XLA_FFI_ThreadPool_NumThreads_Args_STRUCT_SIZE, nullptr, frame->ctx, &pool};
    XLA_FFI_DeviceOrdinal_Get_Args device = {XLA_FFI_DeviceOrdinal_Get_Args_STRUCT_SIZE, nullptr, frame->ctx, 0};
    succeeds(frame->api->XLA_FFI_ThreadPool_NumThreads(&size)), succeeds(frame->api->XLA_FFI_DeviceOrdinal_Get(&device));
    cores = std::clamp<int>(std::min<std::int64_t>(cores, pool), 1, kMaxCores);
    device_ = device.device_ordinal % cores;
    busy_until_[device_] = std::numeric_limits<std::int64_t>::max();
    int busy = 1, rank = 0;
    for (std::int64_t device = 0, time = now(); device < cores; ++device)
      if (device != device_ && busy_until_[device] > time) ++busy, rank += device < device_;
    count_ = (cores + rank) / busy;
  }

  ~Threads() { busy_until_[device_] = now() + kPause; }

  int count() const { return count_; }

  // Call `task` with each number below `tasks`, or throw `bad_alloc`. This thread takes whatever no helper has begun,
  // so it never waits for a pool that is occupied.
  void run(std::int64_t tasks, std::function<void(std::int64_t)> task) const {
    const auto work = std::make_shared<Work>();
    work->tasks = tasks, work->task = std::move(task);
    for (int helper = 1; helper < std::min<std::int64_t>(count_, tasks); ++helper) {
      const auto help = [](void* data) {
        const std::unique_ptr<std::shared_ptr<Work>> work(static_cast<std::shared_ptr<Work>*>(data));
        (*work)->take_tasks();
      };
      auto* const data = new (std::nothrow) std::shared_ptr<Work>(work);
      XLA_FFI_ThreadPool_Schedule_Args job = {XLA_FFI_ThreadPool_Schedule_Args_STRUCT_SIZE, nullptr, frame_->ctx, help, data};
      if (data && !succeeds(frame_->api->XLA_FFI_ThreadPool_Schedule(&job))) delete data;
    }
    work->take_tasks();
    while (work->done < tasks) std::this_thread::yield();
    if (work->failed) throw std::bad_alloc();
  }

 private:
  struct Work {
    std::int64_t tasks;
    std::function<void(std::int64_t)> task;
    std::atomic<std::int64_t> next{0}, done{0};
    std::atomic<bool> failed{false};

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

  static std::int64_t now() { return std::chrono::steady_clock::now().time_since_epoch() / std::chrono::microseconds(1); }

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
