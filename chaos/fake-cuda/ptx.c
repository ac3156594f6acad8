#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ptx.h"

enum { MOV, PARAM, CVTA, MAD, MAD_WIDE, XOR, TO_FLOAT, TO_INTEGER, FMA, LOAD, STORE, OPCODES };
static const char *const opcodes[OPCODES] = {
    "mov.u32", "ld.param.u64", "cvta.to.global.u64", "mad.lo.u32", "mad.wide.u32", "xor.b32",
    "cvt.rn.f32.u32", "cvt.rzi.u32.f32", "fma.rn.f32", "ld.global.u32", "st.global.u32",
};
enum { INSTRUCTIONS_MAX = 64, OPERANDS_MAX = 4, NAME_BYTES = 32 };

typedef union { u64 wide; unsigned word; float real; } value;

struct kernel {
    char name[NAME_BYTES], parameter[NAME_BYTES];
    struct slot { char name[NAME_BYTES]; value value; } slots[(INSTRUCTIONS_MAX + 1) * OPERANDS_MAX];
    struct instruction { int opcode; value *operands[OPERANDS_MAX]; } code[INSTRUCTIONS_MAX], *end;
};

// Registers, the parameter and literals all have a slot.
static value *slot(struct kernel *kernel, const char *name) {
    struct slot *at = kernel->slots;
    while (at->name[0] && strcmp(at->name, name)) at++;
    snprintf(at->name, NAME_BYTES, "%s", name);
    at->value.wide = strtoull(name, NULL, 0);
    return &at->value;
}

struct kernel *ptx_parse(const char *text) {
    const char *entry = strstr(text, ".entry "), *separators = " \n,[]{";
    if (!entry || !strchr(entry, '{')) return NULL;
    struct kernel *kernel = calloc(1, sizeof *kernel);
    sscanf(entry, ".entry %31[^(](.param .u64 %31[^)]", kernel->name, kernel->parameter);
    kernel->end = kernel->code;
    char *body = strdupa(strchr(entry, '{')), *statement, *rest, *word;
    while ((statement = strsep(&body, ";")) && (word = strtok_r(statement, separators, &rest))) {
        if (!strcmp(word, "ret")) return kernel;
        if (!strcmp(word, ".reg")) continue;
        if (kernel->end == kernel->code + INSTRUCTIONS_MAX) break;
        struct instruction *next = kernel->end++;
        while (next->opcode < OPCODES && strcmp(word, opcodes[next->opcode])) next->opcode++;
        if (next->opcode == OPCODES) break;
        for (int at = 0; at < OPERANDS_MAX; at++) next->operands[at] = slot(kernel, strtok_r(NULL, separators, &rest) ?: "0");
    }
    free(kernel);
    return NULL;
}

const char *ptx_name(const struct kernel *kernel) { return kernel->name; }

static int run_thread(const struct kernel *kernel, u64 address, u64 bytes) {
    for (const struct instruction *at = kernel->code; at < kernel->end; at++) {
        value *out = at->operands[0], a = *at->operands[1], b = *at->operands[2], c = *at->operands[3];
        switch (at->opcode) {
        case MOV: case PARAM: case CVTA: *out = a; break;
        case MAD: out->wide = a.word * b.word + c.word; break;
        case MAD_WIDE: out->wide = (u64)a.word * b.word + c.wide; break;
        case XOR: out->wide = a.word ^ b.word; break;
        case TO_FLOAT: out->real = a.word; break;
        case TO_INTEGER: out->wide = (unsigned)a.real; break;
        case FMA: out->real = (double)a.real * b.real + c.real; break;
        case LOAD:
            if (a.wide - address >= bytes) return 0;
            out->wide = *(unsigned *)a.wide;
            break;
        case STORE:
            if (out->wide - address >= bytes) return 0;
            *(unsigned *)out->wide = a.word;
        }
    }
    return 1;
}

int ptx_run(struct kernel *kernel, unsigned blocks, unsigned threads, u64 address, u64 bytes) {
    value *block = slot(kernel, "%ctaid.x"), *thread = slot(kernel, "%tid.x");
    slot(kernel, "%ntid.x")->wide = threads;
    slot(kernel, kernel->parameter)->wide = address;
    for (block->wide = 0; block->wide < blocks; block->wide++)
        for (thread->wide = 0; thread->wide < threads; thread->wide++)
            if (!run_thread(kernel, address, bytes)) return 0;
    return 1;
}
