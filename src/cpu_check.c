// Exits with an explanation on an x86-64 processor that cannot run this binary (see .cargo/config.toml).
//
// The check is not in `main`, because RocksDB's static initializers and Rust's runtime run earlier, and may already use
// the missing instructions. `build.rs` compiles this file for any x86-64 processor.

#include <stdio.h>
#include <unistd.h>

// `EXIT_PERMANENT_ERROR` of the command line, after which systemd does not restart a node.
static constexpr int EXIT_PERMANENT_ERROR = 78;

static void check_cpu() {
    __builtin_cpu_init();
    const struct {
        const char *name;
        bool is_present;
    } features[] = {
        // The built-in function also checks that the kernel saves the AVX registers.
        {"AVX", __builtin_cpu_supports("avx")},
        {"AVX2", __builtin_cpu_supports("avx2")},
        {"BMI1", __builtin_cpu_supports("bmi")},
        {"BMI2", __builtin_cpu_supports("bmi2")},
        {"FMA", __builtin_cpu_supports("fma")},
        {"PCLMULQDQ", __builtin_cpu_supports("pclmul")},
        {"POPCNT", __builtin_cpu_supports("popcnt")},
        {"SSE4.2", __builtin_cpu_supports("sse4.2")},
        {"CMPXCHG16B", __builtin_cpu_supports("cmpxchg16b")},
        {"F16C", __builtin_cpu_supports("f16c")},
        {"LZCNT", __builtin_cpu_supports("lzcnt")},
        {"MOVBE", __builtin_cpu_supports("movbe")},
    };
    unsigned missing = 0;
    for (size_t at = 0; at < sizeof features / sizeof *features; at++) {
        if (!features[at].is_present) {
            fprintf(stderr, "%s%s", missing++ ? ", " : "error: this processor lacks ", features[at].name);
        }
    }
    if (missing) {
        fputs("; quorate needs an Intel Haswell (2013), an AMD Zen or later. In a virtual machine, set the CPU type to "
              "`host`. Otherwise build from source with RUSTFLAGS='-C target-cpu=native'\n", stderr);
        _exit(EXIT_PERMANENT_ERROR);
    }
}

// The loader calls this before all initializers, including those of shared libraries.
[[gnu::used, gnu::section(".preinit_array")]] static void (*const preinit)() = check_cpu;
