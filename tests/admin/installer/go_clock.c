/* An LD_PRELOAD library that makes a dynamically linked Go program read its clocks through libc,
 * where another preloaded library can shift them.
 *
 * Go looks up clock_gettime in the vDSO that the auxiliary vector names. Before Go starts, this library
 * gives it a copy of the vDSO whose symbol table points to libc's function. Only this process is affected.
 */
#include <link.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

static char *redirected_copy(const char *vdso) {
    const ElfW(Ehdr) *header = (const void *)vdso;
    const ElfW(Shdr) *sections = (const void *)(vdso + header->e_shoff);
    char *copy = malloc(header->e_shoff); /* the section headers come last, and Go does not read them */
    if (!copy) abort();
    memcpy(copy, vdso, header->e_shoff);
    for (const ElfW(Shdr) *table = sections; table < sections + header->e_shnum; table++) {
        if (table->sh_type != SHT_DYNSYM) continue;
        const char *names = vdso + sections[table->sh_link].sh_offset;
        ElfW(Sym) *symbols = (void *)(copy + table->sh_offset);
        for (size_t i = 0; i < table->sh_size / sizeof *symbols; i++) {
            uintptr_t target = (uintptr_t)vdso + symbols[i].st_value;
            if (strstr(names + symbols[i].st_name, "clock_gettime")) target = (uintptr_t)clock_gettime;
            symbols[i].st_value = target - (uintptr_t)copy;
        }
    }
    return copy;
}

__attribute__((constructor)) static void begin(int argc, char **argv) {
    char **end = argv + argc + 1; /* the environment, which the auxiliary vector follows */
    while (*end) end++;
    for (ElfW(auxv_t) *entry = (void *)(end + 1); entry->a_type != AT_NULL; entry++)
        if (entry->a_type == AT_SYSINFO_EHDR)
            entry->a_un.a_val = (uintptr_t)redirected_copy((const char *)entry->a_un.a_val);
}
