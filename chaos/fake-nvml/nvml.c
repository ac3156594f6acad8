// The exported NVML functions. A device handle points to the name of its scope in gpus.txt.
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/inotify.h>
#include <unistd.h>

#include "abi.h"
#include "state.h"

enum { GPUS_MAX = 32, INSTANCES_MAX = 7, XID_EVENT = 8 };
static char scopes[GPUS_MAX][1 + INSTANCES_MAX][16];

#define TRY(call) do { int status = (call); if (status) return status; } while (0)
#define READ(scope, key, out) \
    ({ char text[VALUE_MAX] = ""; int result = state_get((char *)(scope), key, text); *(out) = atoll(text); result; })

__attribute__((constructor)) static void name_scopes(void) {
    for (int gpu = 0; gpu < GPUS_MAX; gpu++) {
        sprintf(scopes[gpu][0], "gpu%d", gpu);
        for (int slot = 0; slot < INSTANCES_MAX; slot++) sprintf(scopes[gpu][1 + slot], "gpu%d.%d", gpu, slot);
    }
}

static int index_of(nvmlDevice_t device) { return atoi((char *)device + 3); }

static int string(const void *scope, const char *key, const char *fallback, char *out, unsigned size) {
    char text[VALUE_MAX];
    strcpy(text, fallback);
    TRY(state_get(scope, key, text));
    return (unsigned)snprintf(out, size, "%s", text) < size ? OK : TOO_SMALL;
}

static int check(const void *scope, const char *key) { return state_get(scope, key, (char[VALUE_MAX]){"ok"}); }

// Driver

nvmlReturn_t nvmlInit_v2(void) { return check("driver", "init"); }
nvmlReturn_t nvmlInitWithFlags(unsigned flags) { return nvmlInit_v2(); }
nvmlReturn_t nvmlShutdown(void) { return OK; }
const char *nvmlErrorString(nvmlReturn_t status) { return "fake NVML error"; }
nvmlReturn_t nvmlSystemGetDriverVersion(char *out, unsigned size) { return string("driver", "version", "", out, size); }
nvmlReturn_t nvmlSystemGetCudaDriverVersion_v2(int *out) { return READ("driver", "cuda", out); }
nvmlReturn_t nvmlDeviceGetCount_v2(unsigned *out) { return READ("driver", "count", out); }

// Identity and topology

nvmlReturn_t nvmlDeviceGetHandleByIndex_v2(unsigned index, nvmlDevice_t *out) {
    unsigned count;
    TRY(nvmlDeviceGetCount_v2(&count));
    if (index >= count || index >= GPUS_MAX) return INVALID;
    *out = (nvmlDevice_t)scopes[index][0];
    return check(*out, "fault");
}

nvmlReturn_t nvmlDeviceGetName(nvmlDevice_t device, char *out, unsigned size) {
    return string(device, "name", "", out, size);
}

nvmlReturn_t nvmlDeviceGetUUID(nvmlDevice_t device, char *out, unsigned size) {
    unsigned host = 0;
    for (const char *at = state_path; *at; at++) host = host * 131 + *at;
    char uuid[64], *slot = strchr((char *)device, '.');
    sprintf(uuid, "%s-%08x-0000-4000-8000-%06d%06d", slot ? "MIG" : "GPU", host, index_of(device),
            slot ? 1 + atoi(slot + 1) : 0);
    return string(device, "uuid", uuid, out, size);
}

static int pci(nvmlDevice_t device, const char *key, const char *fallback, nvmlPciInfo_t *out) {
    memset(out, 0, sizeof *out);
    TRY(string(device, key, fallback, out->busId, sizeof out->busId));
    if (!strcmp(out->busId, "switch")) strcpy(out->busId, "FFFFFFFF:FF:FF.0");
    return sscanf(out->busId, "%x:%x:%x", &out->domain, &out->bus, &out->device) == 3 ? OK : INVALID;
}

nvmlReturn_t nvmlDeviceGetPciInfo_v3(nvmlDevice_t device, nvmlPciInfo_t *out) {
    char address[32];
    sprintf(address, "00000000:%02X:00.0", 0x1a + index_of(device));
    return pci(device, "pci", address, out);
}

nvmlReturn_t nvmlDeviceGetNvLinkRemotePciInfo_v2(nvmlDevice_t device, unsigned link, nvmlPciInfo_t *out) {
    char key[32];
    sprintf(key, "nvlink%u", link);
    return pci(device, key, "", out);
}

static int link_state(nvmlDevice_t device, unsigned link, unsigned *out) {
    nvmlPciInfo_t remote;
    char key[32];
    sprintf(key, "nvlink%u_state", link);
    if (READ(device, key, out) == OK) return OK;
    *out = 1;
    return nvmlDeviceGetNvLinkRemotePciInfo_v2(device, link, &remote);
}

nvmlReturn_t nvmlDeviceGetNvLinkState(nvmlDevice_t device, unsigned link, nvmlEnableState_t *out) {
    unsigned state;
    TRY(link_state(device, link, &state));
    *out = state == 1;
    return OK;
}

nvmlReturn_t nvmlDeviceGetNvLinkRemoteDeviceType(nvmlDevice_t device, unsigned link, nvmlIntNvLinkDeviceType_t *out) {
    nvmlPciInfo_t remote;
    TRY(nvmlDeviceGetNvLinkRemotePciInfo_v2(device, link, &remote));
    *out = remote.domain == ~0u ? 2 : 0;
    return OK;
}

nvmlReturn_t nvmlDeviceGetMinorNumber(nvmlDevice_t device, unsigned *out) {
    if (READ(device, "minor", out)) *out = index_of(device);
    return check(device, "fault");
}

nvmlReturn_t nvmlDeviceGetGpuInstanceId(nvmlDevice_t device, unsigned *out) { return READ(device, "gi", out); }
nvmlReturn_t nvmlDeviceGetComputeInstanceId(nvmlDevice_t device, unsigned *out) { return READ(device, "ci", out); }

nvmlReturn_t nvmlDeviceGetCudaComputeCapability(nvmlDevice_t device, int *major, int *minor) {
    TRY(READ(device, "compute_capability", major));
    *minor = *major % 10;
    *major /= 10;
    return OK;
}

nvmlReturn_t nvmlDeviceGetMemoryAffinity(nvmlDevice_t device, unsigned words, unsigned long *out, unsigned scope) {
    unsigned node;
    TRY(READ(device, "numa", &node));
    for (unsigned word = 0; word < words; word++) out[word] = word == node / 64 ? 1ul << node % 64 : 0;
    return OK;
}

nvmlReturn_t nvmlDeviceGetMigMode(nvmlDevice_t device, unsigned *current, unsigned *pending) {
    return READ(device, "mig", current) ?: READ(device, "mig", pending);
}

nvmlReturn_t nvmlDeviceGetMaxMigDeviceCount(nvmlDevice_t device, unsigned *out) {
    *out = INSTANCES_MAX;
    return check(device, "fault");
}

nvmlReturn_t nvmlDeviceGetMigDeviceHandleByIndex(nvmlDevice_t device, unsigned slot, nvmlDevice_t *out) {
    char name[VALUE_MAX];
    if (slot >= INSTANCES_MAX) return INVALID;
    *out = (nvmlDevice_t)scopes[index_of(device)][1 + slot];
    return nvmlDeviceGetName(*out, name, sizeof name) ? NOT_FOUND : OK;
}

// Telemetry

#define GETTER(name, type, key) \
    nvmlReturn_t nvmlDeviceGet##name(nvmlDevice_t device, type *out) { return READ(device, key, out); }
GETTER(PowerUsage, unsigned, "power_mw")
GETTER(EnforcedPowerLimit, unsigned, "power_limit_mw")
GETTER(TotalEnergyConsumption, u64, "energy_mj")
GETTER(CurrentClocksThrottleReasons, u64, "throttle_reasons")
GETTER(PersistenceMode, nvmlEnableState_t, "persistence")
GETTER(CurrPcieLinkWidth, unsigned, "pcie_width")
GETTER(MaxPcieLinkWidth, unsigned, "pcie_width_max")
GETTER(PcieReplayCounter, unsigned, "pcie_replays")

nvmlReturn_t nvmlDeviceGetTemperature(nvmlDevice_t device, nvmlTemperatureSensors_t sensor, unsigned *out) {
    return sensor ? INVALID : READ(device, "temperature_c", out);
}

nvmlReturn_t nvmlDeviceGetTemperatureThreshold(nvmlDevice_t device, nvmlTemperatureThresholds_t kind, unsigned *out) {
    return kind > 1 ? UNSUPPORTED : READ(device, kind ? "slowdown_c" : "shutdown_c", out);
}

nvmlReturn_t nvmlDeviceGetClockInfo(nvmlDevice_t device, nvmlClockType_t kind, unsigned *out) {
    return kind < 1 || kind > 2 ? UNSUPPORTED : READ(device, kind == 1 ? "sm_clock_mhz" : "memory_clock_mhz", out);
}

nvmlReturn_t nvmlDeviceGetUtilizationRates(nvmlDevice_t device, nvmlUtilization_t *out) {
    return READ(device, "utilization", &out->gpu) ?: READ(device, "memory_utilization", &out->memory);
}

nvmlReturn_t nvmlDeviceGetTotalEccErrors(nvmlDevice_t device, nvmlMemoryErrorType_t uncorrected,
                                         nvmlEccCounterType_t aggregate, u64 *out) {
    return aggregate ? UNSUPPORTED : READ(device, uncorrected ? "ecc_double" : "ecc_single", out);
}

static int memory(nvmlDevice_t device, nvmlMemory_v2_t *out) {
    u64 total, reserved, used;
    TRY(READ(device, "memory_total_mib", &total));
    TRY(READ(device, "memory_reserved_mib", &reserved));
    TRY(READ(device, "memory_used_mib", &used));
    *out = (nvmlMemory_v2_t){out->version, total << 20, reserved << 20, (total - reserved - used) << 20, used << 20};
    return OK;
}

nvmlReturn_t nvmlDeviceGetMemoryInfo(nvmlDevice_t device, nvmlMemory_t *out) {
    nvmlMemory_v2_t all = {0};
    TRY(memory(device, &all));
    *out = (nvmlMemory_t){all.total, all.free, all.reserved + all.used};
    return OK;
}

nvmlReturn_t nvmlDeviceGetFieldValues(nvmlDevice_t device, int count, nvmlFieldValue_t *fields) {
    enum { U32 = 1, U64 = 3, I32 = 5, LINK_STATE = 165, FIELDS = 231 };
    static const struct { const char *key; int type; } known[FIELDS] = {
        [38] = {"nvlink_crc_errors", U64},     [82] = {"memory_temperature_c", U32},
        [142] = {"remapped_correctable", U32}, [143] = {"remapped_uncorrectable", U32},
        [144] = {"remap_pending", U32},        [145] = {"remap_failed", U32},
        [193] = {"shutdown_margin_c", I32},    [194] = {"slowdown_margin_c", I32},
        [230] = {"recovery_action", U32},
    };
    for (nvmlFieldValue_t *field = fields; field < fields + count; field++) {
        const char *key = field->fieldId < FIELDS ? known[field->fieldId].key : NULL;
        field->nvmlReturn = UNSUPPORTED;
        if (field->fieldId == LINK_STATE) {
            field->valueType = U32;
            field->nvmlReturn = link_state(device, field->scopeId, &field->value.uiVal);
        }
        if (!key) continue;
        field->valueType = known[field->fieldId].type;
        field->nvmlReturn = known[field->fieldId].type == U64 ? READ(device, key, &field->value.ullVal)
                                                              : READ(device, key, &field->value.uiVal);
    }
    return check(device, "fault");
}

static int processes(nvmlDevice_t device, const char *key, unsigned *count, nvmlProcessInfo_t *out) {
    char text[VALUE_MAX] = "none";
    TRY(state_get((char *)device, key, text));
    unsigned capacity = *count, pid, mib;
    int length;
    *count = 0;
    for (char *at = text; sscanf(at, "%u:%u%n", &pid, &mib, &length) == 2; at += length, ++*count)
        if (*count < capacity) out[*count] = (nvmlProcessInfo_t){pid, (u64)mib << 20, ~0u, ~0u};
    return *count > capacity ? TOO_SMALL : OK;
}

#define PROCESSES(name, key) \
    nvmlReturn_t nvmlDeviceGet##name(nvmlDevice_t device, unsigned *count, nvmlProcessInfo_t *out) { \
        return processes(device, key, count, out); \
    }
PROCESSES(ComputeRunningProcesses_v2, "compute")

#ifndef R470
PROCESSES(ComputeRunningProcesses_v3, "compute")
PROCESSES(GraphicsRunningProcesses_v3, "graphics")
GETTER(NumaNodeId, unsigned, "memory_numa")

// Weak, so that a test can link its own.
__attribute__((weak)) nvmlReturn_t nvmlDeviceGetGpuFabricInfo(nvmlDevice_t device, nvmlGpuFabricInfo_t *out) {
    READ(device, "fabric_cluster", &out->clusterUuid[15]);
    READ(device, "fabric_status", &out->status);
    return READ(device, "fabric_state", &out->state);
}

__attribute__((weak)) nvmlReturn_t nvmlDeviceGetGpuFabricInfoV(nvmlDevice_t device, nvmlGpuFabricInfoV_t *out) {
    if (out->version != (sizeof(nvmlGpuFabricInfo_v2_t) | 2 << 24)) return WRONG_VERSION;
    TRY(check(device, "fabric_v2"));
    READ(device, "fabric_cluster", &out->clusterUuid[15]);
    READ(device, "fabric_status", &out->status);
    return READ(device, "fabric_state", &out->state);
}

nvmlReturn_t nvmlDeviceGetMemoryInfo_v2(nvmlDevice_t device, nvmlMemory_v2_t *out) {
    return out->version == (sizeof *out | 2 << 24) ? memory(device, out) : WRONG_VERSION;
}

nvmlReturn_t nvmlDeviceGetMarginTemperature(nvmlDevice_t device, nvmlMarginTemperature_t *out) {
    return out->version == (sizeof *out | 1 << 24) ? READ(device, "margin_c", &out->marginTemperature) : WRONG_VERSION;
}
#endif

// Events

struct events {
    int changes;
    struct { nvmlDevice_t device; size_t offset; } gpus[GPUS_MAX];
};

nvmlReturn_t nvmlEventSetCreate(nvmlEventSet_t *out) {
    struct events *set = calloc(1, sizeof *set);
    set->changes = inotify_init1(IN_CLOEXEC);
    inotify_add_watch(set->changes, state_path, IN_MODIFY);
    *out = (nvmlEventSet_t)set;
    return OK;
}

nvmlReturn_t nvmlEventSetFree(nvmlEventSet_t set) {
    close(((struct events *)set)->changes);
    free(set);
    return OK;
}

nvmlReturn_t nvmlDeviceRegisterEvents(nvmlDevice_t device, u64 types, nvmlEventSet_t handle) {
    struct events *set = (struct events *)handle;
    TRY(check(device, "events"));
    if (types & XID_EVENT) set->gpus[index_of(device)].device = device;
    while (state_next_xid((char *)device, &set->gpus[index_of(device)].offset)) {}
    return OK;
}

nvmlReturn_t nvmlEventSetWait_v2(nvmlEventSet_t handle, nvmlEventData_t *out, unsigned timeout_ms) {
    struct events *set = (struct events *)handle;
    char discarded[4096];
    do {
        for (int gpu = 0; gpu < GPUS_MAX; gpu++) {
            nvmlDevice_t device = set->gpus[gpu].device;
            unsigned xid = device ? state_next_xid((char *)device, &set->gpus[gpu].offset) : 0;
            *out = (nvmlEventData_t){device, XID_EVENT, xid, ~0u, ~0u};
            if (xid) return OK;
        }
    } while (poll(&(struct pollfd){set->changes, POLLIN}, 1, timeout_ms) > 0 &&
             read(set->changes, discarded, sizeof discarded) > 0);
    return TIMEOUT;
}
