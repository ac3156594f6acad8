# shellcheck shell=bash
# Installs test dependencies. Everything except Debian packages goes into $CACHE, which is safe to delete.

CACHE=$(realpath -m "${CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/holdfast-e2e}")
export CACHE
mkdir -p "$CACHE"

# need_apt PACKAGE...: installs the Debian packages that are missing.
need_apt() {
    local package missing=() apt=(env DEBIAN_FRONTEND=noninteractive apt-get -q -o DPkg::Lock::Timeout=300)
    for package in "$@"; do
        [[ $(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null) == installed ]] || missing+=("$package")
    done
    ((${#missing[@]})) || return 0
    echo "installing: ${missing[*]}"
    ((EUID == 0)) || apt=(sudo "${apt[@]}")
    # The lock timeout does not cover the package lists.
    flock "$CACHE/apt.lock" "${apt[@]}" update
    # `install runc` would remove Docker CE, which provides it.
    flock "$CACHE/apt.lock" "${apt[@]}" satisfy -y --no-install-recommends "${missing[@]}"
}

# need_venv NAME REQUIREMENT...: installs into the virtual environment $CACHE/venv-NAME and puts it first on PATH.
need_venv() {
    local venv=$CACHE/venv-$1
    shift
    (
        flock 9
        [[ -x $venv/bin/python && -f $venv/installed && $(<"$venv/installed") == "$*" ]] && exit
        echo "installing: $*"
        python3 -c 'import ensurepip' 2>/dev/null || need_apt python3-venv
        python3 -m venv "$venv"
        "$venv/bin/pip" install --quiet --no-compile --disable-pip-version-check "$@"
        echo "$*" >"$venv/installed"
    ) 9>"$venv.lock"
    export PATH=$venv/bin:$PATH
}

# need_console_packages: installs the console's locked npm packages, unless they are current.
# `npm ci` first deletes node_modules, which fails a build or another suite that is reading it.
need_console_packages() (
    flock 9
    local lock=node/console/package-lock.json stamp=node/console/node_modules/.installed
    cmp -s "$lock" "$stamp" && exit
    npm ci --silent --ignore-scripts --prefix node/console
    cp "$lock" "$stamp"
) 9>"$CACHE/npm.lock"

# need_conda PROGRAM PACKAGE [CONSTRAINT]: unless PROGRAM is on PATH, installs PACKAGE from conda-forge into $CACHE and adds it to PATH.
need_conda() {
    local prefix=$CACHE/conda-$2
    ! command -v "$1" >/dev/null || return 0
    if [[ ! -x $prefix/bin/$1 ]]; then
        command -v micromamba >/dev/null || { echo "install $2, or micromamba to fetch it" >&2; return 1; }
        echo "installing: $2"
        micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "$2${3-}"
    fi
    export PATH=$PATH:$prefix/bin
}

# need_cargo PROGRAM VERSION: unless PROGRAM is on PATH, compiles the crate of that name into $CACHE and adds it to PATH.
need_cargo() {
    export PATH=$PATH:$CACHE/$1-$2/bin
    command -v "$1" >/dev/null || cargo install --locked --debug --root "$CACHE/$1-$2" "$1@$2"
}

# need_programs PACKAGE...: unpacks Debian packages into $CACHE without installing them, and adds their programs to PATH.
need_programs() {
    local package directory
    for package in "$@"; do
        directory=$CACHE/deb-$package
        if [[ ! -d $directory/usr ]]; then
            echo "unpacking: $package"
            mkdir -p "$directory"
            (cd "$directory" && apt-get -qq download "$package" && dpkg-deb --extract ./*.deb .)
        fi
        export PATH=$PATH:$directory/usr/bin:$directory/usr/sbin
    done
}

# need_debian NAME PACKAGES: builds a root file system of this Debian release with these packages, and exports it as DEBIAN_ROOT.
need_debian() {
    export DEBIAN_ROOT=$CACHE/debian-$1.tar
    [[ ! -f $DEBIAN_ROOT ]] || return 0
    need_apt mmdebstrap
    # shellcheck disable=SC2016
    apt-get indextargets --format 'deb $(REPO_URI) $(RELEASE) main' 'Origin: Debian' 'Identifier: Packages' | sort -u >"$DEBIAN_ROOT.list"
    # shellcheck source=/dev/null
    unshare --mount mmdebstrap --variant=apt --include="$2" --format=tar \
        "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$DEBIAN_ROOT.partial" "$DEBIAN_ROOT.list"
    mv "$DEBIAN_ROOT.partial" "$DEBIAN_ROOT"
}

# need_weights: downloads a small language model with huggingface_hub's `hf`, and exports its directory as WEIGHTS.
need_weights() {
    export WEIGHTS=$CACHE/SmolLM2-135M-Instruct
    local files=({config,tokenizer,tokenizer_config}.json model.safetensors)
    (cd "$WEIGHTS" && ls "${files[@]}") &>/dev/null ||
        hf download HuggingFaceTB/SmolLM2-135M-Instruct "${files[@]}" --local-dir "$WEIGHTS"
}
