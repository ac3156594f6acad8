name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  version:
    runs-on: ubuntu-24.04
    outputs:
      version: ${{ steps.check.outputs.version }}
    steps:
      - uses: actions/checkout@v6
      - name: Check that the tag is the workspace's version
        id: check
        run: |
          version=$(python3 -c 'import tomllib; print(tomllib.load(open("Cargo.toml", "rb"))["workspace"]["package"]["version"])')
          [[ $GITHUB_REF_NAME == "v$version" ]] || { echo "::error::the tag is $GITHUB_REF_NAME, but Cargo.toml says $version"; exit 1; }
          echo "version=$version" >>"$GITHUB_OUTPUT"

  audit:
    uses: ./.github/workflows/audit.yml

  # Only a Mac has the frameworks that the client links against.
  macos:
    needs: version
    runs-on: macos-15
    env:
      # As in the wheel's platform tag.
      MACOSX_DEPLOYMENT_TARGET: "11.0"
      CARGO_PROFILE_RELEASE_STRIP: symbols
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install
      - run: cargo build --release --locked --package holdfast-cli --bin holdfast-client
      - uses: actions/upload-artifact@v6
        with:
          name: macos
          path: target/release/holdfast-client
          if-no-files-found: error

  build:
    needs: macos
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v7
        with:
          name: macos
          path: target/macos
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: rustup toolchain install
      - run: deploy/package.sh --dist macos-arm64=target/macos/holdfast-client
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: target/dist
          if-no-files-found: error

  smoke:
    needs: [version, build]
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, windows-2025, ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    defaults:
      run:
        shell: bash
    env:
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      - uses: actions/setup-python@v6
        with:
          python-version: "3.10"
      - name: Install the wheel, and list an upload
        run: |
          pip install --find-links dist/index.html "holdfast==$VERSION+cli"
          mkdir -p project/src && cd project && echo 'print(1)' >src/train.py
          python -c 'import holdfast; holdfast.Client'
          holdfast --version | grep -F "holdfast $VERSION"
          holdfast run --dry-run | grep -F src/train.py
      - name: Install the Debian package
        if: runner.os == 'Linux'
        run: |
          sudo apt-get update
          sudo apt-get install --yes "./dist/holdfast_$VERSION-1_$(dpkg --print-architecture).deb"
          /usr/bin/holdfast --version | grep -F "holdfast $VERSION"

  publish:
    needs: [audit, smoke]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      - name: Attach the files to a new release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          notes=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/docs/releases.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "Holdfast ${GITHUB_REF_NAME#v}" --notes "[Release notes]($notes)" dist/*
