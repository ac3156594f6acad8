#!/bin/sh
# Builds the fake NVML into DIRECTORY, describing COUNT idle H100s. Put DIRECTORY on LD_LIBRARY_PATH.
# usage: install.sh DIRECTORY COUNT [COMPILER FLAG...]
set -eu
here=$(dirname "$0") directory=${1:?directory} count=${2:?number of GPUs}
shift 2
mkdir -p "$directory"
"${CC:-cc}" -shared -fPIC -pthread -Wall -Wl,-soname,libnvidia-ml.so.1 "$@" \
    -o "$directory/libnvidia-ml.so.1" "$here/nvml.c" "$here/state.c" -ldl
{ cat "$here/h100.txt"; echo "driver count $count"; } >"$directory/gpus.txt"
