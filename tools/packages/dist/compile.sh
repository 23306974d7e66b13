#!/usr/bin/env bash
# Compiles target/dist/sakia for this machine's architecture, so that it runs on every Linux with glibc 2.28 or later.
#
# The binary is linked against an old glibc instead of statically. It thereby resolves names as the machine's other
# programs do, and gets the machine's allocator and security updates.
#
# It is compiled twice. The first binary records a profile of the loads in train.sh, which guides the second build.
set -euo pipefail
cd "$(dirname "$0")/../../.."

# The version of RHEL 8, which is the oldest supported distribution.
glibc=2.28

fail() {
    echo "error: $1" >&2
    exit 1
}

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
cargo_home=${CARGO_HOME:-$HOME/.cargo}
rust_sources=$(rustc --print sysroot)/lib/rustlib/src
machine=$(uname -m)
llvm=$(rustc --version --verbose | grep -oP 'LLVM version: \K\d+')
toolchain=$target/dist-toolchain-$llvm
compiler=$toolchain/bin/$machine-conda-linux-gnu-gcc

if [[ ! -x $compiler ]]; then
    command -v micromamba > /dev/null || fail "micromamba is missing: install conda-forge's package micromamba"
    platform=linux-${machine/x86_64/64}
    micromamba create --quiet --yes --prefix "$toolchain" --override-channels --channel conda-forge \
        "gcc_impl_$platform=14" "sysroot_$platform=$glibc" "llvm-tools=$llvm"
fi
# This file would make the binary search the toolchain's directory for its libraries.
rm -f "$toolchain"/lib/gcc/*/*/specs

# These flags replace those of the environment and of Cargo's configuration, such as a `target-cpu`.
c_flags="-ffile-prefix-map=$cargo_home=/cargo -ffile-prefix-map=$target=/target"
# glommio's liburing compares __BYTE_ORDER with __BIG_ENDIAN without including <endian.h>. With this glibc, neither is
# defined, so it would take the machine for big-endian, and `sakia bench` would hang. The value is that of the header.
c_flags+=" -D__BIG_ENDIAN=4321"
rust_flags=("-Clinker=$compiler" "-Clink-arg=-Wl,--build-id")
rust_flags+=("--remap-path-prefix=$cargo_home=/cargo" "--remap-path-prefix=$target=/target")
if [[ -d $rust_sources ]]; then
    rust_flags+=("--remap-path-prefix=$rust_sources=/rust")
fi

build() {
    local flags=("${rust_flags[@]}" "$1") encoded_flags
    encoded_flags=$(IFS=$'\x1f' && echo "${flags[*]}")
    CC=$compiler CFLAGS=$c_flags CARGO_ENCODED_RUSTFLAGS=$encoded_flags \
        cargo build --locked --profile dist --package sakia
}

binary=$target/dist/sakia
profiles=$target/dist-profiles
rm -rf "$profiles"
# Build scripts are instrumented too, and their profiles stay apart from those of the training.
build "-Cprofile-generate=$profiles/build"
# If the training fails, no instrumented binary may remain where someone would take it for the release.
mkdir -p "$profiles"
mv "$binary" "$profiles/sakia"
# The default temporary directory may be in memory, where brokers cannot use direct I/O.
TMPDIR=$profiles LLVM_PROFILE_FILE=$profiles/training/%p.profraw tools/packages/dist/train.sh "$profiles/sakia"
"$toolchain/bin/llvm-profdata" merge --output "$profiles/sakia.profdata" "$profiles/training"
build "-Cprofile-use=$profiles/sakia.profdata"

# The pattern also matches versions without a number, such as GLIBC_ABI_DT_RELR. They sort last, and fail the check.
needed=$(objdump --private-headers "$binary" | grep -oP 'GLIBC_\K\S+' | sort -V | tail -n 1)
printf '%s\n' "$needed" "$glibc" | sort -VC || fail "$binary needs glibc $needed instead of $glibc"
if objdump --private-headers "$binary" | grep -E 'RPATH|RUNPATH'; then
    fail "$binary has a search path for libraries"
fi
if strings "$binary" | grep -F -e "$cargo_home/" -e "$target/" -e "$rust_sources/"; then
    fail "$binary contains these paths of the build machine"
fi
