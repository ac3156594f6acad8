// The NVML types that the fake uses. The assertions hold both for these definitions and for NVIDIA's.
#include <stddef.h>

typedef unsigned long long u64;

#ifdef NVIDIA_HEADER
#include <nvml.h>
#else
typedef void *nvmlDevice_t, *nvmlEventSet_t;
typedef unsigned nvmlReturn_t, nvmlTemperatureSensors_t, nvmlTemperatureThresholds_t, nvmlClockType_t,
    nvmlMemoryErrorType_t, nvmlEccCounterType_t, nvmlEnableState_t, nvmlIntNvLinkDeviceType_t;
typedef struct { char legacy[16]; unsigned domain, bus, device, ids[2]; char busId[32]; } nvmlPciInfo_t;
typedef struct { u64 total, free, used; } nvmlMemory_t;
typedef struct { unsigned version; u64 total, reserved, free, used; } nvmlMemory_v2_t;
typedef struct { unsigned gpu, memory; } nvmlUtilization_t;
typedef struct { unsigned version; int marginTemperature; } nvmlMarginTemperature_t;
typedef struct { unsigned pid; u64 usedGpuMemory; unsigned gpuInstanceId, computeInstanceId; } nvmlProcessInfo_t;
typedef struct { nvmlDevice_t device; u64 eventType, eventData; unsigned gpuInstanceId, computeInstanceId; } nvmlEventData_t;
typedef struct {
    unsigned fieldId, scopeId;
    long long timestamp, latencyUsec;
    unsigned valueType, nvmlReturn;
    union { unsigned uiVal; u64 ullVal; } value;
} nvmlFieldValue_t;
typedef struct { char clusterUuid[16]; unsigned status, cliqueId; unsigned char state; } nvmlGpuFabricInfo_t;
typedef struct {
    unsigned version;
    char clusterUuid[16];
    unsigned status, cliqueId;
    unsigned char state;
    unsigned healthMask;
} nvmlGpuFabricInfo_v2_t, nvmlGpuFabricInfoV_t;
#endif

#define LAYOUT(type, size, field, offset) _Static_assert(sizeof(type) == size && offsetof(type, field) == offset, #type)
LAYOUT(nvmlPciInfo_t, 68, busId, 36);
LAYOUT(nvmlMemory_t, 24, used, 16);
LAYOUT(nvmlMemory_v2_t, 40, used, 32);
LAYOUT(nvmlUtilization_t, 8, memory, 4);
LAYOUT(nvmlMarginTemperature_t, 8, marginTemperature, 4);
LAYOUT(nvmlProcessInfo_t, 24, usedGpuMemory, 8);
LAYOUT(nvmlEventData_t, 32, eventData, 16);
LAYOUT(nvmlFieldValue_t, 40, nvmlReturn, 28);
LAYOUT(nvmlGpuFabricInfo_t, 28, state, 24);
LAYOUT(nvmlGpuFabricInfo_v2_t, 36, state, 28);
