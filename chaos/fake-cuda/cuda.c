// The exported CUDA functions. GPU memory is host memory, and each context has one allocation.
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "../fake-nvml/state.h"
#include "abi.h"
#include "ptx.h"

enum { GPUS_MAX = 32, INSTANCES_MAX = 7 };

static struct CUctx_st {
    char scope[32], uuid[VALUE_MAX];
    unsigned references, peers;
    u64 address, bytes;
} visible[GPUS_MAX], *current;
static int count;

#define TRY(call) do { int status = (call); if (status) return status; } while (0)
#define REQUIRE(condition, error) TRY((condition) ? 0 : CUDA_ERROR_##error)
#define DEVICE(device) REQUIRE(device >= 0 && device < count, INVALID_DEVICE)
#define CONTEXT(context) REQUIRE(context && context->references, INVALID_CONTEXT)
#define OWNS(context, start, size) REQUIRE(start == context->address && size <= context->bytes, INVALID_VALUE)

static int number(const char *scope, const char *key, int fallback) {
    char text[VALUE_MAX] = "";
    return state_get(scope, key, text) ? fallback : atoi(text);
}

// Applies an injected fault. `wrong` flips a bit at `result`.
static int fault(const char *scope, const char *key, void *result) {
    char text[VALUE_MAX] = "ok";
    TRY(state_get(scope, key, text));
    if (!strcmp(text, "crash")) abort();
    if (result && !strcmp(text, "wrong")) *(char *)result ^= 1;
    return CUDA_SUCCESS;
}

// Devices

// Describes a GPU, or its MIG instance counted from 1, and returns whether this process can use it.
static int describe(int gpu, int instance, CUcontext out) {
    char node[32];
    sprintf(out->scope, "gpu%d", gpu);
    sprintf(node, "/dev/nvidia%d", number(out->scope, "minor", gpu));
    if (!access("/dev/nvidiactl", F_OK) && access(node, F_OK) && !number(out->scope, "cuda_exposed", 0)) return 0;
    if (number(out->scope, "mig", 0) != (instance > 0)) return 0;
    if (instance) sprintf(out->scope, "gpu%d.%d", gpu, instance - 1);
    unsigned host = 0;
    for (const char *at = state_path; *at; at++) host = host * 131 + *at;
    sprintf(out->uuid, "%s-%08x-0000-4000-8000-%06d%06d", instance ? "MIG" : "GPU", host, gpu, instance);
    return !state_get(out->scope, "name", (char[VALUE_MAX]){""}) && !state_get(out->scope, "uuid", out->uuid);
}

static int selects(const char *entry, int index, const char *uuid) {
    char *end;
    long parsed = strtol(entry, &end, 10);
    return *entry && (*end ? !strncmp(entry, uuid, strlen(entry)) : parsed == index);
}

CUresult cuInit(unsigned flags) {
    static struct CUctx_st all[GPUS_MAX * (1 + INSTANCES_MAX)];
    REQUIRE(!flags, INVALID_VALUE);
    TRY(fault("driver", "cuda_init", NULL));
    REQUIRE(access("/dev/nvidiactl", F_OK) || !access("/dev/nvidia-uvm", F_OK), UNKNOWN);
    if (count) return CUDA_SUCCESS;
    int total = 0;
    for (int gpu = 0; gpu < number("driver", "count", 0) && gpu < GPUS_MAX; gpu++)
        for (int instance = 0; instance <= INSTANCES_MAX; instance++) total += describe(gpu, instance, all + total);
    char *variable = getenv("CUDA_VISIBLE_DEVICES"), *list = strdupa(variable ?: "");
    while (count < GPUS_MAX) {
        const char *entry = strsep(&list, ",") ?: "";
        int at = variable ? 0 : count;
        while (variable && at < total && !selects(entry, at, all[at].uuid)) at++;
        // An invalid entry ends the list.
        if (at == total) break;
        // A process that can see a MIG instance sees nothing else.
        int is_instance = all[at].uuid[0] == 'M';
        if (is_instance) count = 0;
        visible[count++] = all[at];
        if (is_instance) break;
    }
    return count ? 0 : CUDA_ERROR_NO_DEVICE;
}

CUresult cuGetErrorName(CUresult code, const char **out) {
#define NAME(name, value) code == value ? "CUDA_ERROR_" #name :
    *out = ERRORS(NAME) NULL;
    return *out ? 0 : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuDeviceGetCount(int *out) { return (*out = count) ? 0 : CUDA_ERROR_NOT_INITIALIZED; }

CUresult cuDeviceGet(CUdevice *out, int ordinal) {
    DEVICE(ordinal);
    *out = ordinal;
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetUuid_v2(CUuuid *out, CUdevice device) {
    DEVICE(device);
    const char *at = visible[device].uuid + strlen("GPU");
    for (int byte = 0; byte < 16; byte++, at += 2) sscanf(at += *at == '-', "%2hhx", (unsigned char *)out->bytes + byte);
    return fault(visible[device].scope, "cuda_uuid", out);
}

CUresult cuDeviceGetAttribute(int *out, CUdevice_attribute attribute, CUdevice device) {
    DEVICE(device);
    REQUIRE(attribute == CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED, INVALID_VALUE);
    *out = number(visible[device].scope, "cuda_dma_buf", 1);
    return CUDA_SUCCESS;
}

CUresult cuDeviceCanAccessPeer(int *out, CUdevice device, CUdevice peer) {
    DEVICE(device);
    DEVICE(peer);
    *out = device != peer && number(visible[device].scope, "cuda_p2p", 1) && number(visible[peer].scope, "cuda_p2p", 1);
    return CUDA_SUCCESS;
}

// Contexts

CUresult cuDevicePrimaryCtxRetain(CUcontext *out, CUdevice device) {
    DEVICE(device);
    TRY(fault(visible[device].scope, "cuda_context", NULL));
    (*out = visible + device)->references++;
    return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRelease_v2(CUdevice device) {
    DEVICE(device);
    REQUIRE(visible[device].references, INVALID_CONTEXT);
    visible[device].references--;
    return CUDA_SUCCESS;
}

CUresult cuCtxSetCurrent(CUcontext context) {
    current = context;
    return CUDA_SUCCESS;
}

CUresult cuCtxSynchronize(void) {
    CONTEXT(current);
    return CUDA_SUCCESS;
}

CUresult cuCtxEnablePeerAccess(CUcontext peer, unsigned flags) {
    CONTEXT(current);
    REQUIRE(!flags && peer != current, INVALID_VALUE);
    REQUIRE(!(current->peers & 1u << (peer - visible)), PEER_ACCESS_ALREADY_ENABLED);
    current->peers ^= 1u << (peer - visible);
    return CUDA_SUCCESS;
}

CUresult cuCtxDisablePeerAccess(CUcontext peer) {
    CONTEXT(current);
    REQUIRE(current->peers & 1u << (peer - visible), PEER_ACCESS_NOT_ENABLED);
    current->peers ^= 1u << (peer - visible);
    return CUDA_SUCCESS;
}

// Memory

CUresult cuMemAllocHost_v2(void **out, size_t bytes) {
    CONTEXT(current);
    return (*out = malloc(bytes)) ? 0 : CUDA_ERROR_OUT_OF_MEMORY;
}

CUresult cuMemAlloc_v2(CUdeviceptr *out, size_t bytes) {
    CONTEXT(current);
    REQUIRE(!current->address, OUT_OF_MEMORY);
    current->bytes = bytes;
    return (*out = current->address = (u64)malloc(bytes)) ? 0 : CUDA_ERROR_OUT_OF_MEMORY;
}

static int copy(const char *key, void *to, const void *from, size_t bytes) {
    int delay_ms = number(current->scope, "cuda_copy_ms", 0);
    if (delay_ms) usleep(1000 * delay_ms);
    return fault(current->scope, key, (char *)memcpy(to, from, bytes) + bytes - 1);
}

CUresult cuMemcpyHtoD_v2(CUdeviceptr to, const void *from, size_t bytes) {
    CONTEXT(current);
    OWNS(current, to, bytes);
    return copy("cuda_upload", (void *)to, from, bytes);
}

CUresult cuMemcpyDtoH_v2(void *to, CUdeviceptr from, size_t bytes) {
    CONTEXT(current);
    OWNS(current, from, bytes);
    return copy("cuda_download", to, (void *)from, bytes);
}

CUresult cuMemcpyPeer(CUdeviceptr to, CUcontext to_context, CUdeviceptr from, CUcontext from_context, size_t bytes) {
    CONTEXT(current);
    OWNS(to_context, to, bytes);
    OWNS(from_context, from, bytes);
    return copy("cuda_peer", (void *)to, (void *)from, bytes);
}

// Kernels

CUresult cuModuleLoadData(CUmodule *out, const void *image) {
    CONTEXT(current);
    return (*out = (CUmodule)ptx_parse(image)) ? 0 : CUDA_ERROR_INVALID_PTX;
}

CUresult cuModuleGetFunction(CUfunction *out, CUmodule module, const char *name) {
    *out = (CUfunction)module;
    return strcmp(name, ptx_name((struct kernel *)module)) ? CUDA_ERROR_NOT_FOUND : 0;
}

CUresult cuLaunchKernel(CUfunction function, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x,
                        unsigned block_y, unsigned block_z, unsigned shared, CUstream stream, void **parameters,
                        void **extra) {
    CONTEXT(current);
    REQUIRE(grid_y * grid_z * block_y * block_z == 1 && block_x <= 1024 && parameters && !extra, INVALID_VALUE);
    REQUIRE(*(u64 *)parameters[0] == current->address, ILLEGAL_ADDRESS);
    REQUIRE(ptx_run((struct kernel *)function, grid_x, block_x, current->address, current->bytes), ILLEGAL_ADDRESS);
    return fault(current->scope, "cuda_kernel", (unsigned *)current->address + grid_x * block_x - 1);
}
