#!/bin/sh
# Builds the fake libcuda into DIRECTORY, where the fake NVML's gpus.txt describes the GPUs.
# usage: install.sh DIRECTORY [COMPILER FLAG...]
set -eu
here=$(dirname "$0") directory=${1:?directory}
shift
mkdir -p "$directory"
"${CC:-cc}" -shared -fPIC -pthread -O1 -Wall -Wl,-soname,libcuda.so.1 "$@" \
    -o "$directory/libcuda.so.1" "$here/cuda.c" "$here/ptx.c" "$here/../fake-nvml/state.c" -ldl
