# shellcheck shell=bash
# Prepares Wine to run Rust programs, and exports its settings. Requires install.sh.

need_apt wine wine64 gcc-mingw-w64-x86-64-win32
export WINEPREFIX=$CACHE/wine WINEDEBUG=-all WINEDLLOVERRIDES=mscoree,mshtml=
shim=$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll
[[ -d ${shim%/*} ]] || { wine wineboot --init && wineserver --wait; }
# Rust's standard library takes random bytes from this library, which Wine 8 lacks.
[[ -f $shim ]] || x86_64-w64-mingw32-gcc -shared -o "$shim" -x c - -ladvapi32 <<'SOURCE'
#include <windows.h>
#include <ntsecapi.h>
__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE data, SIZE_T size) { return RtlGenRandom(data, size); }
SOURCE
