// Replaces what torch calls of the CUDA runtime, the driver, cuBLAS, cuSOLVER and NCCL. See __init__.py.
// A function declares only the leading arguments that it reads, which the calling conventions of Linux allow.

#include <dlfcn.h>
#include <driver_types.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <climits>
#include <cstdio>
#include <cstring>
#include <map>
#include <mutex>

namespace {

constexpr int kDevices = 4;
constexpr int kHost = -1;  // in place of a device: pinned memory
constexpr size_t kDeviceBytes = size_t{80} << 30;
constexpr int kMultiprocessors = 108, kMajor = 8, kSharedBytes = 48 << 10;  // of an A100

// In the order of `Counts` in __init__.py.
enum Count {
  kKernels, kThreadBlocks, kCopies, kCollectives, kWaits, kBackgroundWaits, kBytesToHost, kBytesToDevice, kCopyNs,
  kPinned, kContexts, kEnd
};
std::atomic<long> counts[kEnd];
std::atomic<bool> skips_pinned_writes;

struct Allocation {
  size_t size;
  int device;
};

std::mutex allocations_mutex;
auto& allocations = *new std::map<const char*, Allocation>;  // never destroyed, because torch frees memory at exit
std::atomic<size_t> allocated_bytes[kDevices];

thread_local int current_device;
thread_local bool is_drained;  // this thread has waited, and has queued nothing since

// Since CUDA 12, selecting a device or giving it any work creates its context.
int use_device() {
  counts[kContexts] |= 1 << current_device;
  return cudaSuccess;
}

int enqueue(Count count, long amount = 1) {
  counts[count] += amount;
  counts[kCopies] += count == kBytesToHost || count == kBytesToDevice;
  is_drained = false;
  return use_device();
}

// After `share_allreduces`, an all-reduce of all ranks holds up the device until each rank has queued it.
std::atomic<long>* allreduces_by_rank;
int own_rank, num_ranks;
std::atomic<bool> reads_overflow;

long queued_allreduces() { return allreduces_by_rank ? allreduces_by_rank[own_rank].load() : 0; }

bool have_all_queued(long num_allreduces) {
  for (int rank = 0; rank < num_ranks; ++rank) {
    if (allreduces_by_rank[rank] < num_allreduces) return false;
  }
  return true;
}

std::atomic<void*> capturing_stream;
std::atomic<long> num_captures;
thread_local bool is_capturing_thread;

cudaStreamCaptureStatus capture_status(void* stream) {
  return stream && stream == capturing_stream ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
}

int wait_for_device(long num_allreduces = queued_allreduces()) {
  if (is_capturing_thread) return cudaErrorStreamCaptureUnsupported;
  while (!have_all_queued(num_allreduces)) usleep(500);
  if (!is_drained) ++counts[gettid() == getpid() ? kWaits : kBackgroundWaits];
  is_drained = true;
  return use_device();
}

long thread_ns() {
  timespec now;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
  return now.tv_sec * 1'000'000'000 + now.tv_nsec;
}

bool look_up(const void* address, Allocation& found) {
  std::lock_guard lock(allocations_mutex);
  auto after = allocations.upper_bound(static_cast<const char*>(address));
  if (after == allocations.begin()) return false;
  auto& [begin, allocation] = *--after;
  found = allocation;
  return address < begin + allocation.size;
}

// The memory of a device has addresses but no pages. It costs no RAM, and a host that touches it crashes.
int allocate(void** address, size_t size, int device) {
  if (device != kHost && allocated_bytes[device] + size > kDeviceBytes) return cudaErrorMemoryAllocation;
  int access = device == kHost ? PROT_READ | PROT_WRITE : PROT_NONE;
  *address = size ? mmap(nullptr, size, access, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0) : nullptr;
  if (*address == MAP_FAILED) return cudaErrorMemoryAllocation;
  if (device == kHost) counts[kPinned] += size;
  else allocated_bytes[device] += size;
  std::lock_guard lock(allocations_mutex);
  if (size) allocations[static_cast<char*>(*address)] = {size, device};
  return use_device();
}

int release(void* address) {
  Allocation found;
  if (!look_up(address, found)) return use_device();
  if (found.device == kHost) counts[kPinned] -= found.size;
  else allocated_bytes[found.device] -= found.size;
  std::lock_guard lock(allocations_mutex);
  allocations.erase(static_cast<char*>(address));
  munmap(address, found.size);
  return wait_for_device();
}

struct Event {
  std::chrono::steady_clock::time_point time;  // the host's, because kernels finish at once
  long num_allreduces = 0;  // that were queued before it
};

template <typename Value>
int answer(Value* out, Value value) {
  *out = value;
  return cudaSuccess;
}

int create_handle(void** handle) {
  *handle = new char;
  return use_device();
}

}  // namespace

#define SUCCEEDS(name) int name() { return cudaSuccess; }
#define USES_DEVICE(name) int name() { return use_device(); }
#define ENQUEUES(count, name) int name() { return enqueue(count); }
#define CREATES_HANDLE(name) int name(void** handle) { return create_handle(handle); }
#define ANSWERS_ZERO(name) int name(void*, int* out) { return answer(out, 0); }

extern "C" {

void read_counts(long* out) {
  for (auto& count : counts) *out++ = count;
}

void skip_pinned_writes() { skips_pinned_writes = true; }

// Devices

int cudaGetDeviceCount(int* count) { return answer(count, kDevices); }
int cudaGetDevice(int* device) { return answer(device, current_device); }
int cudaDriverGetVersion(int* version) { return answer(version, 13000); }
int cudaRuntimeGetVersion(int* version) { return cudaDriverGetVersion(version); }
int cudaDeviceCanAccessPeer(int* can) { return answer(can, 0); }
SUCCEEDS(cuInit)
SUCCEEDS(cudaGetLastError)
SUCCEEDS(cudaPeekAtLastError)

int cudaSetDevice(int device) {
  if (device < 0 || device >= kDevices) return cudaErrorInvalidDevice;
  current_device = device;
  return use_device();
}

int cuDevicePrimaryCtxGetState(int device, unsigned*, int* is_active) {
  return answer(is_active, int(counts[kContexts] >> device & 1));
}

int cuCtxGetCurrent(long* context) { return answer(context, counts[kContexts] & 1 << current_device); }

int cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long, int* status) {
  *function = dlsym(RTLD_DEFAULT, name);
  return status ? answer(status, int(*function == nullptr)) : cudaSuccess;
}

int cudaDeviceGetPCIBusId(char* text, int size, int device) {
  snprintf(text, size, "0000:0%d:00.0", device);
  return cudaSuccess;
}

int cudaGetDeviceProperties(cudaDeviceProp* out, int device) {
  *out = {};
  strcpy(out->name, "No GPU");
  out->pciBusID = device;
  out->major = kMajor;
  out->totalGlobalMem = kDeviceBytes;
  out->l2CacheSize = 40 << 20;
  out->unifiedAddressing = 1;
  out->multiProcessorCount = kMultiprocessors;
  out->warpSize = 32;
  out->maxBlocksPerMultiProcessor = 32;
  out->maxThreadsPerMultiProcessor = 2048;
  out->maxThreadsPerBlock = out->maxThreadsDim[0] = out->maxThreadsDim[1] = 1024;
  out->maxThreadsDim[2] = 64;
  out->maxGridSize[0] = INT_MAX;
  out->maxGridSize[1] = out->maxGridSize[2] = 65535;
  out->regsPerBlock = out->regsPerMultiprocessor = 65536;
  out->sharedMemPerBlock = kSharedBytes;
  out->sharedMemPerBlockOptin = 163 << 10;
  out->sharedMemPerMultiprocessor = 164 << 10;
  return cudaSuccess;
}

int cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute) {
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: return answer(value, kMajor);
    case cudaDevAttrComputeCapabilityMinor: return answer(value, 0);
    case cudaDevAttrMultiProcessorCount: return answer(value, kMultiprocessors);
    case cudaDevAttrMaxGridDimX: return answer(value, INT_MAX);
    default: return answer(value, kSharedBytes);  // any other limit
  }
}

// Memory

int cudaMalloc(void** address, size_t size) { return allocate(address, size, current_device); }
int cudaHostAlloc(void** address, size_t size) { return allocate(address, size, kHost); }
int cudaFree(void* address) { return release(address); }
int cudaFreeHost(void* address) { return release(address); }

int cudaHostRegister(void* address, size_t size) {
  if (Allocation found; look_up(address, found)) return cudaErrorHostMemoryAlreadyRegistered;
  madvise(address, size, MADV_POPULATE_WRITE);  // pinned pages are resident
  counts[kPinned] += size;
  std::lock_guard lock(allocations_mutex);
  allocations[static_cast<char*>(address)] = {size, kHost};
  return use_device();
}

int cudaHostUnregister(void* address) {
  std::lock_guard lock(allocations_mutex);
  counts[kPinned] -= allocations.extract(static_cast<char*>(address)).mapped().size;
  return use_device();
}

ENQUEUES(kKernels, cudaMemset)
ENQUEUES(kKernels, cudaMemsetAsync)
ENQUEUES(kKernels, cudaMemcpyPeerAsync)

int cudaMemGetInfo(size_t* free_bytes, size_t* total_bytes) {
  *total_bytes = kDeviceBytes;
  *free_bytes = kDeviceBytes - allocated_bytes[current_device];
  return use_device();
}

int cudaPointerGetAttributes(cudaPointerAttributes* out, void* address) {
  *out = {};
  out->devicePointer = out->hostPointer = address;
  if (Allocation found; look_up(address, found)) {
    out->type = found.device == kHost ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
    out->device = found.device == kHost ? 0 : found.device;
  }
  return cudaSuccess;
}

int cudaMemcpyAsync(void* target, const void* source, size_t size) {
  Allocation to, from;
  bool is_known = look_up(target, to), is_from_device = look_up(source, from) && from.device != kHost;
  if (is_known && to.device != kHost) return is_from_device ? enqueue(kKernels) : enqueue(kBytesToDevice, size);
  if (!is_from_device) {
    memmove(target, source, size);
    return use_device();
  }
  long began = thread_ns();
  if (!is_known || !skips_pinned_writes) memset(target, 0, size);
  if (size == sizeof(float) && reads_overflow.exchange(false)) *static_cast<float*>(target) = 1;
  counts[kCopyNs] += thread_ns() - began;
  enqueue(kBytesToHost, size);
  return is_known ? cudaSuccess : wait_for_device();  // a copy to pageable memory blocks
}

int cudaMemcpy(void* target, const void* source, size_t size) {
  cudaMemcpyAsync(target, source, size);
  return wait_for_device();
}

// Streams and events

CREATES_HANDLE(cudaStreamCreate)
CREATES_HANDLE(cudaStreamCreateWithFlags)
CREATES_HANDLE(cudaStreamCreateWithPriority)
SUCCEEDS(cudaStreamDestroy)
SUCCEEDS(cudaThreadExchangeStreamCaptureMode)
USES_DEVICE(cudaStreamQuery)
USES_DEVICE(cudaStreamWaitEvent)
ANSWERS_ZERO(cudaStreamGetPriority)
int cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) { return answer(lowest, 0) | answer(highest, -5); }
int cudaStreamSynchronize() { return wait_for_device(); }
int cudaDeviceSynchronize() { return wait_for_device(); }

int cudaEventQuery(Event* event) { return have_all_queued(event->num_allreduces) ? cudaSuccess : cudaErrorNotReady; }
int cudaEventCreate(Event** event) { return answer(event, new Event) | use_device(); }
int cudaEventCreateWithFlags(Event** event) { return cudaEventCreate(event); }
int cudaEventRecord(Event* event) {
  return answer(event, Event{std::chrono::steady_clock::now(), queued_allreduces()}) | use_device();
}
int cudaEventRecordWithFlags(Event* event) { return cudaEventRecord(event); }
int cudaEventSynchronize(Event* event) { return wait_for_device(event->num_allreduces); }

int cudaEventElapsedTime(float* milliseconds, Event* start, Event* end) {
  return answer(milliseconds, std::chrono::duration<float, std::milli>(end->time - start->time).count());
}

int cudaEventDestroy(Event* event) {
  delete event;
  return cudaSuccess;
}

// Graphs

int cudaStreamBeginCapture(void* stream) {
  capturing_stream = stream;
  is_capturing_thread = true;
  ++num_captures;
  return use_device();
}

int cudaStreamEndCapture(void*, void** graph) {
  capturing_stream = nullptr;
  is_capturing_thread = false;
  return create_handle(graph);
}

int cudaStreamIsCapturing(void* stream, cudaStreamCaptureStatus* status) {
  return answer(status, capture_status(stream));
}

int cudaStreamGetCaptureInfo(void* stream, cudaStreamCaptureStatus* status, long* id, void** graph) {
  if (id) *id = num_captures;
  if (graph) *graph = stream;
  return cudaStreamIsCapturing(stream, status);
}

int cudaGraphGetNodes(void*, void*, size_t* num_nodes) { return answer(num_nodes, size_t{1}); }
CREATES_HANDLE(cudaGraphInstantiate)
CREATES_HANDLE(cudaGraphInstantiateWithFlags)
ENQUEUES(kKernels, cudaGraphLaunch)
SUCCEEDS(cudaGraphDestroy)
SUCCEEDS(cudaGraphExecDestroy)

// Kernels

SUCCEEDS(__cudaGetKernel)
SUCCEEDS(__cudaPopCallConfiguration)
USES_DEVICE(cudaFuncSetAttribute)
ENQUEUES(kKernels, __cudaLaunchKernel)
ENQUEUES(kKernels, cudaLaunchKernel)
ENQUEUES(kKernels, cudaLaunchKernelExC)
int cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* num_blocks) { return answer(num_blocks, 2); }

// Each launch of the form kernel<<<grid, ...>>> calls this first.
int __cudaPushCallConfiguration(dim3 grid) {
  counts[kThreadBlocks] += long{grid.x} * grid.y * grid.z;
  return cudaSuccess;
}

int cudaFuncGetAttributes(cudaFuncAttributes* out) {
  *out = {};
  out->binaryVersion = out->ptxVersion = 10 * kMajor;
  out->maxThreadsPerBlock = 1024;
  out->numRegs = 32;
  return use_device();
}

// cuBLAS. The real cuBLASLt still creates its descriptors, which needs no GPU.

CREATES_HANDLE(cublasCreate_v2)
SUCCEEDS(cublasDestroy_v2)
SUCCEEDS(cublasSetMathMode)
SUCCEEDS(cublasSetPointerMode_v2)
SUCCEEDS(cublasSetSmCountTarget)
SUCCEEDS(cublasSetStream_v2)
SUCCEEDS(cublasSetWorkspace_v2)
ANSWERS_ZERO(cublasGetMathMode)
ANSWERS_ZERO(cublasGetPointerMode_v2)
ENQUEUES(kKernels, cublasDgemmStridedBatched)
ENQUEUES(kKernels, cublasDgemm_v2)
ENQUEUES(kKernels, cublasDotEx)
ENQUEUES(kKernels, cublasDtrsmBatched)
ENQUEUES(kKernels, cublasDtrsm_v2)
ENQUEUES(kKernels, cublasGemmEx)
ENQUEUES(kKernels, cublasGemmStridedBatchedEx)
ENQUEUES(kKernels, cublasLtMatmul)
ENQUEUES(kKernels, cublasSdot_v2)
ENQUEUES(kKernels, cublasSgemmEx)
ENQUEUES(kKernels, cublasSgemmStridedBatched)
ENQUEUES(kKernels, cublasSgemm_v2)
ENQUEUES(kKernels, cublasSgemv_v2)

int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void*, int* num_found) {
  return answer(num_found, 1);
}

// cuSOLVER. Each call counts as one launch, although the real one may take several.

CREATES_HANDLE(cusolverDnCreate)
CREATES_HANDLE(cusolverDnCreateParams)
SUCCEEDS(cusolverDnDestroy)
SUCCEEDS(cusolverDnDestroyParams)
SUCCEEDS(cusolverDnSetStream)
ENQUEUES(kKernels, cusolverDnDpotrfBatched)
ENQUEUES(kKernels, cusolverDnXpotrf)

int cusolverDnXpotrf_bufferSize(void*, void*, int, long, int, void*, long, int, size_t* on_device, size_t* on_host) {
  *on_device = *on_host = 0;
  return 0;
}

// NCCL. A communicator holds its number of ranks.

void share_allreduces(const char* path, int rank, int size) {
  int file = open(path, O_RDWR);
  void* shared = mmap(nullptr, size * sizeof(long), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  close(file);
  allreduces_by_rank = static_cast<std::atomic<long>*>(shared);
  own_rank = rank;
  num_ranks = size;
}

void read_overflow_once() { reads_overflow = true; }

int ncclCommInitRank(int** communicator, int size) { return answer(communicator, new int(size)) | use_device(); }
int ncclCommInitRankConfig(int** communicator, int size) { return ncclCommInitRank(communicator, size); }

int ncclAllReduce(void*, void*, size_t, int, int, int* communicator) {
  if (allreduces_by_rank && *communicator == num_ranks) ++allreduces_by_rank[own_rank];
  return enqueue(kCollectives);
}

ANSWERS_ZERO(ncclCommGetAsyncError)
SUCCEEDS(ncclCommAbort)
SUCCEEDS(ncclCommDestroy)
SUCCEEDS(ncclCommFinalize)
SUCCEEDS(ncclGetUniqueId)
SUCCEEDS(ncclGroupEnd)
SUCCEEDS(ncclGroupStart)
SUCCEEDS(ncclRedOpCreatePreMulSum)
SUCCEEDS(ncclRedOpDestroy)
ENQUEUES(kCollectives, ncclAllGather)
ENQUEUES(kCollectives, ncclBcast)
ENQUEUES(kCollectives, ncclBroadcast)
ENQUEUES(kCollectives, ncclRecv)
ENQUEUES(kCollectives, ncclReduce)
ENQUEUES(kCollectives, ncclReduceScatter)
ENQUEUES(kCollectives, ncclSend)

}  // extern "C"
