# Sourced by the scripts that ship $program, which may be the result of deploy/cross. Sets the names of its architecture,
# and defines the functions that work on it.

arch=$(uname -m) emulator= tool_prefix=
if [[ $arch != aarch64 && $(readelf --file-header "$program") == *AArch64* ]]; then
    arch=aarch64 emulator=qemu-aarch64 tool_prefix=aarch64-linux-gnu-
fi
target=$arch-unknown-linux-gnu
# Debian and container images use these names.
debian_arch=${arch/x86_64/amd64}
debian_arch=${debian_arch/aarch64/arm64}

run_program() { $emulator "$program" "$@"; }

# Writes the program without its symbols: strip_program COPY
strip_program() { "${tool_prefix}strip" -o "$1" "$program" && chmod 755 "$1"; }

# Prints the paths of the shared libraries that the program loads. Debian's copies take precedence over those of a
# separately installed compiler, which the loader of an image would not find.
list_libraries() {
    if [[ -z $emulator ]]; then
        LD_LIBRARY_PATH=/lib/$arch-linux-gnu ldd "$program"
    else
        $emulator -E LD_TRACE_LOADED_OBJECTS=1 "$program"
    fi | grep -o '/[^ ]*'
}
