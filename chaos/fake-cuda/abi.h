// The CUDA types and constants that the fake uses. With NVIDIA's header, the constants are compared with its own.
#include <stddef.h>

#define ERRORS(X) \
    X(INVALID_VALUE, 1) X(OUT_OF_MEMORY, 2) X(NOT_INITIALIZED, 3) X(NO_DEVICE, 100) X(INVALID_DEVICE, 101) \
    X(INVALID_CONTEXT, 201) X(ECC_UNCORRECTABLE, 214) X(INVALID_PTX, 218) X(NOT_FOUND, 500) X(ILLEGAL_ADDRESS, 700) \
    X(PEER_ACCESS_ALREADY_ENABLED, 704) X(PEER_ACCESS_NOT_ENABLED, 705) X(LAUNCH_FAILED, 719) \
    X(SYSTEM_NOT_READY, 802) X(SYSTEM_DRIVER_MISMATCH, 803) X(UNKNOWN, 999)

#ifdef NVIDIA_HEADER
#include <cuda.h>
#define CONSTANT(name, value) _Static_assert(name == value, #name);
#else
typedef unsigned CUresult, CUdevice_attribute;
typedef int CUdevice;
typedef unsigned long long CUdeviceptr;
typedef struct CUctx_st *CUcontext;
typedef void *CUmodule, *CUfunction, *CUstream;
typedef struct { char bytes[16]; } CUuuid;
#define CONSTANT(name, value) enum { name = value };
#endif

#define ERROR(name, value) CONSTANT(CUDA_ERROR_##name, value)
ERRORS(ERROR)
CONSTANT(CUDA_SUCCESS, 0)
CONSTANT(CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED, 124)
