#!/usr/bin/env bash
# Builds the Debian package for this machine, or every file of a release, and prints the path. Runs on Debian or Ubuntu.
# usage: deploy/package.sh [HOLDFAST HOLDFAST_CHAOS]   (packages these binaries instead of building)
#        deploy/package.sh --dist [--dev] [--only PART,...] [PART=BINARY...]
#   --dist       Replaces target/dist with packages, client archives, wheels, SHA256SUMS and index.html
#   --dev        Uses the development profile, for tests
#   PART         deb-amd64, deb-arm64, or a client: linux-x86_64, linux-arm64, windows-x86_64, macos-arm64
#   PART=BINARY  Packages this binary instead of building. For a Debian package, holdfast-chaos must be beside it
# A build needs rustup, and for a Debian package Node.js 26 or newer with npm. The script installs its other tools.
set -euo pipefail
shopt -s inherit_errexit
usage() { sed -n '2,9s/^# //p' "$0" >&2; exit 64; }
fail() { echo "package.sh: $*" >&2; exit 69; }

declare -A given targets=(
    [deb-amd64]=x86_64-unknown-linux-gnu [deb-arm64]=aarch64-unknown-linux-gnu
    [linux-x86_64]=x86_64-unknown-linux-gnu [linux-arm64]=aarch64-unknown-linux-gnu
    [windows-x86_64]=x86_64-pc-windows-gnu [macos-arm64]=aarch64-apple-darwin
)
parts=() profile=release dist=false chaos=
if [[ ${1-} == --dist ]]; then
    dist=true
    while shift && (($#)); do
        case $1 in
            --dev) profile=dev ;;
            --only) shift; IFS=, read -ra parts <<<"${1-}"; ((${#parts[@]})) || usage ;;
            [a-z]*=?*) given[${1%%=*}]=$(realpath -e "${1#*=}") ;;
            *) usage ;;
        esac
    done
else
    [[ $# == 0 || ($# == 2 && $1 != --*) ]] || usage
    parts=("deb-$(dpkg --print-architecture)")
    if (($#)); then
        given[${parts[0]}]=$(realpath -e "$1")
        chaos=$(realpath -e "$2")
    fi
fi
for part in "${parts[@]}" "${!given[@]}"; do [[ $part && -v targets[$part] ]] || usage; done

no_sdk="macos-arm64 links only on a Mac, which has Apple's frameworks. Build holdfast-cli there, and pass macos-arm64=BINARY"
if ((${#parts[@]} == 0)); then
    parts=(linux-x86_64 linux-arm64 windows-x86_64 deb-amd64 deb-arm64)
    [[ ! -v given[macos-arm64] ]] || parts+=(macos-arm64)
    [[ -v given[macos-arm64] ]] || trap '(($?)) || echo "package.sh: left out: $no_sdk" >&2' EXIT
fi
for part in "${parts[@]}"; do
    [[ ! -v given[$part] ]] || continue
    [[ $part != macos-arm64 ]] || fail "$no_sdk"
    [[ $part == deb-* ]] || continue
    node=$(node --version 2>/dev/null) || node=none
    if ! [[ $node =~ ^v([0-9]+) ]] || ((BASH_REMATCH[1] < 26)) || ! command -v npm >/dev/null; then
        fail "the console needs Node.js 26 or newer with npm (found Node.js: $node); see nodejs.org"
    fi
done

cd "$(dirname "$0")/.."
# shellcheck source=chaos/e2e/lib/install.sh
source chaos/e2e/lib/install.sh
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
version=$(cargo pkgid holdfast-node)
version=${version##*@}

# build TRIPLE BINARY CARGO_ARGUMENT...: prints the path of the binary.
build() {
    need_apt build-essential >&2
    HOLDFAST_REQUIRE_CONSOLE=1 deploy/cross.sh build "$1" --locked --profile "$profile" --bin "${@:2}" >&2
    echo "$target/$1/${profile/dev/debug}/$2"
}

# install_linux TRIPLE BINARY DESTINATION: installs a binary without its symbols.
install_linux() {
    local gnu=${1/-unknown/}
    need_apt "binutils-${gnu/_/-}" >&2
    install -Ds --strip-program="$gnu-strip" "$2" "$3"
}

# Prints N if these binaries need glibc 2.N. It is at least 28, the version that cross.sh links against.
glibc_minor() { { echo 28; readelf --version-info "$@" | grep -oP 'Name: GLIBC_2\.\K\d+'; } | sort -n | tail -n 1; }

# debian PART: prints the path of the package.
debian() {
    local triple=${targets[$1]} binary=${given[$1]-} emulator=() variant=() shell
    local cpu=${triple%%-*} stage=$target/$triple/release/package
    if [[ -z $binary ]]; then
        need_apt cmake libclang-dev >&2
        binary=$(build "$triple" holdfast --bin holdfast-chaos --features holdfast-node/rdma)
    fi
    need_cargo cargo-deb 3.8.0 >&2
    rm -rf "$stage"
    install_linux "$triple" "$binary" "$stage/bin/holdfast"
    install_linux "$triple" "${chaos:-$(dirname "$binary")/holdfast-chaos}" "$stage/bin/holdfast-chaos"
    if [[ $cpu != "$(uname -m)" ]]; then
        need_apt qemu-user-static "libc6-${1#deb-}-cross" >&2
        emulator=("qemu-$cpu-static" -L "/usr/$cpu-linux-gnu")
    fi
    for shell in bash zsh fish; do "${emulator[@]}" "$stage/bin/holdfast" completions "$shell" >"$stage/holdfast.$shell"; done
    if (($(glibc_minor "$stage"/bin/*) == 28)); then
        variant=(--variant portable)
    else
        # dpkg-shlibdeps derives the dependencies from this host's libraries.
        [[ $cpu == "$(uname -m)" ]] || fail "binaries of another architecture must come from deploy/cross.sh"
        need_apt dpkg-dev >&2
    fi
    cargo deb --locked --package holdfast-node --target "$triple" "${variant[@]}" --no-build --no-strip --fast
}

# client PART: writes the archive and the wheel into $out.
client() {
    local triple=${targets[$1]} name=holdfast-client-$version-$1 suffix='' binary tag
    [[ $1 != windows-* ]] || suffix=.exe
    # Link-time optimisation drops what the client does not use of the crates that it shares with the daemon.
    binary=${given[$1]:-$(CARGO_PROFILE_RELEASE_LTO=fat build "$triple" holdfast-client --package holdfast-cli)$suffix}
    local program=$work/$name/holdfast$suffix
    case $1 in
        linux-*) install_linux "$triple" "$binary" "$program"; tag=manylinux_2_$(glibc_minor "$program")_${triple%%-*} ;;
        macos-*) install -D "$binary" "$program"; tag=macosx_11_0_arm64 ;;
        windows-*) install -D "$binary" "$program"; tag=win_amd64 ;;
    esac
    install -m 644 LICENSE "$work/$name"
    if [[ $suffix ]]; then
        python3 -m zipfile --create "$out/$name.zip" "$work/$name"
    else
        tar --create --gzip --owner=0 --group=0 --sort=name --file "$out/$name.tar.gz" --directory "$work" "$name"
    fi

    wheel unpack --dest "$work/$1" "$work"/holdfast-*.whl
    local tree=$work/$1/holdfast-$version+cli
    install -D -t "$tree/${tree##*/}.data/scripts" "$program"
    install -D -m 644 -t "$tree/${tree##*/}.dist-info/licenses" LICENSE
    sed -i "s/^Tag: .*/Tag: py3-none-$tag/; s/^Root-Is-Purelib: .*/Root-Is-Purelib: false/" "$tree"/*.dist-info/WHEEL
    wheel pack --dest-dir "$out" "$tree"
}

if ! $dist; then
    debian "${parts[0]}"
    exit
fi

work=$target/dist.partial out=$target/dist.partial/out
rm -rf "$target/dist" "$work"
mkdir -p "$out"
need_venv wheel wheel==0.48.0 flit_core==4.2.0 >&2
# PyPI rejects local versions, so no public package can satisfy `holdfast==VERSION+cli`.
cp -r node/client/python "$work"
sed -i "s/^version = .*/version = \"$version+cli\"/; s/\"Operating System :: OS Independent\", //" "$work/python/pyproject.toml"
pip wheel --quiet --no-deps --no-index --no-build-isolation --wheel-dir "$work" "$work/python" >&2

for part in "${parts[@]}"; do
    if [[ $part == deb-* ]]; then
        package=$(debian "$part")
        cp "$package" "$out"
    else
        client "$part" >&2
    fi
done

cd "$out"
files=(*)
sha256sum "${files[@]}" >SHA256SUMS
# For browsers and for `pip install --find-links`, which checks the hash in a link. S3 reads a bare + as a space.
{
    echo "<!doctype html><title>Holdfast $version</title><h1>Holdfast $version</h1>"
    while read -r hash file; do echo "<p><a href=\"${file//+/%2B}#sha256=$hash\">$file</a>"; done <SHA256SUMS
    echo '<p><a href="SHA256SUMS">SHA256SUMS</a>'
} >index.html
mv "$out" "$target/dist"
rm -r "$work"
echo "$target/dist"
