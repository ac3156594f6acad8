# shellcheck shell=bash
# Prices, accounts and invoices through the CLI, with exports checked by hledger and focus-validator.

need_apt hledger libfaketime
# focus-validator needs Python 3.12. Debian 12 has 3.11, and a pyenv shim of that name may not run.
if ! python3 -c 'import sys; sys.exit(sys.version_info[:2] != (3, 12))'; then
    prefix=$CACHE/conda-python-3.12
    if [[ ! -x $prefix/bin/python3 ]]; then
        command -v micromamba >/dev/null || { echo "install Python 3.12 as python3, or micromamba to fetch it" >&2; exit 1; }
        micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge python=3.12
    fi
    PATH=$prefix/bin:$PATH
fi
need_venv billing pytest==9.2.0 focus-validator==2.2.1 'pyarrow<21'
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
