#!/usr/bin/env bash
# Build and install Horovod for an environment's torch version. It uses only PyTorch and gloo, and needs no MPI or ssh.
#
#   bash horovod_install.sh [--build] [--cpu] [PYTHON [PIP OPTIONS]]        # default: python3
#
# --build only builds the wheel, without installing it.
# --cpu builds for CPU tensors only. Otherwise, Horovod compiles for CUDA whenever torch is a CUDA build and finds nvcc.
#
# Horovod's last release predates torch 2.1 and compiles as C++14, which newer torch headers reject. The last -std
# option wins, so a compiler wrapper that appends one is enough, and no source is patched.
# A build takes minutes, and is faster with CXXFLAGS=-O0. The wheel is cached for later runs in DECENT_OPT_WHEELS
# (default ~/.cache/decent-opt/wheels), in one folder per torch and Python version, because it works only with those.
set -euo pipefail

[ "${1-}" = --build ] && only_build=yes && shift
[ "${1-}" = --cpu ] && only_cpu=-cpu && shift
python=${1:-python3}
version=0.28.1
compiler=${CXX:-g++}

stop() {
    printf 'horovod_install: %s\n' "$1" >&2
    exit 1
}

key=$("$python" -c 'import sys, torch; print(f"torch-{torch.__version__}-py{sys.version_info.major}.{sys.version_info.minor}")') ||
    stop "$python cannot import torch, or is not a Python interpreter. Install torch first, because Horovod is compiled against it."
key+=${only_cpu-}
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
    # Most of the time goes into parsing the same headers, so use a unity build with four files per unit. Some larger
    # units do not compile.
    options="-DCMAKE_UNITY_BUILD=ON -DCMAKE_UNITY_BUILD_BATCH_SIZE=4"
    if [ -n "${only_cpu-}" ]; then
        # Horovod has no such setting. Its CMake files ask torch with `python -c`, so this wrapper changes the answer.
        executable=$("$python" -c 'from sys import executable; print(executable)')
        printf '#!/bin/sh\nexec "%s" -c "import torch; torch.version.cuda = None; $2"\n' "$executable" > "$work/python"
        chmod +x "$work/python"
        options+=" -DPYTHON_EXECUTABLE=$work/python"
    fi
    printf '#!/bin/sh\n[ "$1" = --build ] || set -- "$@" %s\nexec cmake "$@"\n' "$options" > "$work/cmake"
    chmod +x "$work/c++" "$work/cmake"
    export CXX=$work/c++ HOROVOD_CMAKE=$work/cmake MAKEFLAGS=-j$(nproc) CMAKE_POLICY_VERSION_MINIMUM=3.5
    export HOROVOD_WITH_PYTORCH=1 HOROVOD_WITH_GLOO=1
    export HOROVOD_WITHOUT_MPI=1 HOROVOD_WITHOUT_TENSORFLOW=1 HOROVOD_WITHOUT_MXNET=1
    # Disable build isolation, because the build must see torch. Disable pip's cache, because it does not distinguish
    # wheels built for different torch versions.
    "$python" -m pip wheel --no-cache-dir --no-deps --no-build-isolation --no-binary horovod -w "$work" "horovod==$version"
    mkdir -p "$store"
    mv "$work"/horovod-*.whl "$store"
)

is_built || check_tools
# The dependencies of Horovod's setup.py and launcher.
"$python" -m pip install --quiet "${@:2}" setuptools wheel packaging cloudpickle psutil pyyaml cffi
is_built || build
[ -z "${only_build-}" ] || exit 0
"$python" -m pip install --quiet --no-index --no-deps --force-reinstall "$store"/horovod-"$version"-*.whl
# -I keeps a local folder named horovod from shadowing the package.
"$python" -I -c 'import horovod.torch as hvd; assert hvd.gloo_built()'
printf 'horovod %s for %s is installed\n' "$version" "$key"
