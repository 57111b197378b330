#!/usr/bin/env bash
# Install Horovod for the torch of a Python environment: PyTorch and gloo only, no MPI, no ssh.
#
#   bash horovod_install.sh [--build] [PYTHON [PIP OPTIONS]]        # default: python3
#
# With --build the wheel is made and not installed yet.
#
# Horovod's last release is older than torch 2.1 and asks its compiler for C++14, which the headers of later torches
# refuse. Of several -std options the last one counts, so a front that adds one is all it takes: no source is changed.
# A build takes minutes, fewer with CXXFLAGS=-O0. The wheel is kept in DECENT_OPT_WHEELS (default ~/.cache/decent-opt/wheels), in a folder per
# torch and Python version, since it works with no other, and is taken from there the next time.
set -euo pipefail

[ "${1-}" = --build ] && only_build=yes && shift
python=${1:-python3}
version=0.28.1
compiler=${CXX:-g++}

stop() {
    printf 'horovod_install: %s\n' "$1" >&2
    exit 1
}

key=$("$python" -c 'import sys, torch; print(f"torch-{torch.__version__}-py{sys.version_info.major}.{sys.version_info.minor}")') ||
    stop "$python cannot import torch, or is not a Python interpreter. Install torch first, because Horovod is compiled against it."
store=${DECENT_OPT_WHEELS:-$HOME/.cache/decent-opt/wheels}/$key

is_built() {
    compgen -G "$store/horovod-$version-*.whl" > /dev/null
}

check_tools() {
    command -v "$compiler" > /dev/null || stop "the C++ compiler $compiler is missing (on Debian: apt-get install g++)"
    command -v cmake > /dev/null || stop "cmake is missing (on Debian: apt-get install cmake)"
    command -v make > /dev/null || stop "make is missing (on Debian: apt-get install make)"
    "$python" -c 'import os, sysconfig; os.stat(sysconfig.get_path("include") + "/Python.h")' 2> /dev/null ||
        stop "the header Python.h of $python is missing (on Debian: apt-get install python3-dev)"
}

build() (
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    printf '#!/bin/sh\nexec %s "$@" -std=c++20 -g0 -w $CXXFLAGS\n' "$compiler" > "$work/c++"
    # Nearly all files read the same headers, which takes most of the time; so four at a time are compiled as one. Of
    # larger groups some do not compile.
    group="-DCMAKE_UNITY_BUILD=ON -DCMAKE_UNITY_BUILD_BATCH_SIZE=4"
    printf '#!/bin/sh\n[ "$1" = --build ] || set -- "$@" %s\nexec cmake "$@"\n' "$group" > "$work/cmake"
    chmod +x "$work/c++" "$work/cmake"
    export CXX=$work/c++ HOROVOD_CMAKE=$work/cmake MAKEFLAGS=-j$(nproc) CMAKE_POLICY_VERSION_MINIMUM=3.5
    export HOROVOD_WITH_PYTORCH=1 HOROVOD_WITH_GLOO=1
    export HOROVOD_WITHOUT_MPI=1 HOROVOD_WITHOUT_TENSORFLOW=1 HOROVOD_WITHOUT_MXNET=1
    # Without isolation, because the build has to see torch. Without pip's cache, because that does not tell the
    # wheels of two torches apart.
    "$python" -m pip wheel --no-cache-dir --no-deps --no-build-isolation --no-binary horovod -w "$work" "horovod==$version"
    mkdir -p "$store"
    mv "$work"/horovod-*.whl "$store"
)

is_built || check_tools
# What its setup.py and its launcher import.
"$python" -m pip install --quiet "${@:2}" setuptools wheel packaging cloudpickle psutil pyyaml cffi
is_built || build
[ -z "${only_build-}" ] || exit 0
"$python" -m pip install --quiet --no-index --no-deps --force-reinstall "$store"/horovod-"$version"-*.whl
# Isolated, so that no folder called horovod is imported in its place.
"$python" -I -c 'import horovod.torch as hvd; assert hvd.gloo_built()'
printf 'horovod %s for %s is installed\n' "$version" "$key"
