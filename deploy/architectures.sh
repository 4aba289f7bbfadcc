# shellcheck shell=sh
# Builds and runs programs of this machine's architecture or another. The scripts that package Quorate source this.
#
# An architecture is named as by `uname -m`. The other one is x86_64 or aarch64. Its programs run under qemu-user,
# with the libraries of Debian's cross compiler, or those of the system whose root is at QEMU_LD_PREFIX.

fail() {
    echo "$0: $1" >&2
    exit 2
}

is_native() {
    [ "$1" = "$(uname -m)" ]
}

# debian_name ARCHITECTURE: images use the same names.
debian_name() {
    case $1 in
        x86_64) echo amd64 ;;
        aarch64) echo arm64 ;;
        *) echo "$1" ;;
    esac
}

# architecture_of BINARY
architecture_of() {
    [ -f "$1" ] || fail "$1 is not a file; name a binary that Cargo has built"
    [ -x "$1" ] || fail "$1 is not executable; run: chmod +x $1"
    case $(elf_machine "$1") in
        7f454c463e00) echo x86_64 ;;
        7f454c46b700) echo aarch64 ;;
        "$(elf_machine /bin/sh)") uname -m ;;
        *) fail "$1 is not a Linux program for amd64 or arm64; name a binary that Cargo has built for one of them" ;;
    esac
}

# elf_machine FILE: the magic number and the field e_machine, in hexadecimal.
elf_machine() {
    od -An -v -tx1 -N20 -w20 "$1" | cut -d' ' -f2-5,20-21 | tr -d ' '
}

# require_same_architecture DAEMON CHAOS
require_same_architecture() (
    wanted=$(architecture_of "$1") && found=$(architecture_of "$2") || exit
    [ "$found" = "$wanted" ] ||
        fail "$2 is for $(debian_name "$found"), but the daemon is for $(debian_name "$wanted"); build both for the same target"
)

# require_compiler ARCHITECTURE
require_compiler() (
    if is_native "$1"; then exit; fi
    target=$1-unknown-linux-gnu
    [ -d "$("${RUSTC:-rustc}" --print target-libdir --target "$target")" ] ||
        fail "Rust's library for $(debian_name "$1") is missing; run: rustup target add $target"
    command -v "$1-linux-gnu-gcc" >/dev/null ||
        fail "$1-linux-gnu-gcc is missing; install gcc-$(echo "$1" | tr _ -)-linux-gnu and libc6-dev-$(debian_name "$1")-cross"
)

# build PACKAGE PROFILE ARCHITECTURE: prints the path of the package's binary. Call it in the repository's root.
build() (
    require_compiler "$3" || exit
    folder=$2
    [ "$2" != dev ] || folder=debug
    if is_native "$3"; then
        cargo build --locked --profile "$2" -p "$1" --bin "$1" >&2 || exit
    else
        target=$3-unknown-linux-gnu
        folder=$target/$folder
        linker=CARGO_TARGET_$(echo "$target" | tr a-z- A-Z_)_LINKER
        env "$linker=$(printenv "$linker" || echo "$3-linux-gnu-gcc")" \
            cargo build --locked --profile "$2" -p "$1" --bin "$1" --target "$target" >&2 || exit
    fi
    echo "$PWD/target/$folder/$1"
)

# library_folder ARCHITECTURE: where the other architecture's C library and loader are.
library_folder() (
    root=${QEMU_LD_PREFIX:-/usr/$1-linux-gnu}
    for folder in "$root/usr/lib/$1-linux-gnu" "$root/lib/$1-linux-gnu" "$root/lib"; do
        if [ -f "$folder/libc.so.6" ] && [ -f "$folder/libgcc_s.so.1" ]; then
            realpath "$folder"
            exit
        fi
    done
    name=$(debian_name "$1")
    [ -z "${QEMU_LD_PREFIX:-}" ] || fail "$root lacks libc6 or libgcc-s1 for $name; correct QEMU_LD_PREFIX, or unset it"
    fail "the libraries for $name are missing; install libc6-$name-cross and libgcc-s1-$name-cross"
)

# emulate ARCHITECTURE ARGUMENT...: runs the other architecture's loader.
emulate() (
    qemu=$(command -v "qemu-$1" || command -v "qemu-$1-static") || fail "qemu-$1 is missing; install qemu-user"
    folder=$(library_folder "$1") || exit
    shift
    exec "$qemu" "$folder"/ld-linux-*.so.? --library-path "$folder" "$@"
)

# execute BINARY ARGUMENT...
execute() (
    architecture=$(architecture_of "$1") || exit
    if is_native "$architecture"; then "$@"; else emulate "$architecture" "$@"; fi
)
