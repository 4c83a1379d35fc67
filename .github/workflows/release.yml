name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  # The build loads the core to check it, so each architecture is built on its own runner.
  packages:
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, machine: x86_64 }
          - { runner: ubuntu-24.04-arm, machine: aarch64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    # Debian packages the core's libraries as static archives, with their licence notices. A core
    # that is built here needs glibc 2.34 (see kvnode/native/glibc.cc).
    container:
      image: python:3.14-bookworm
      options: --init
    env:
      MACHINE: ${{ matrix.machine }}
      STELE_CORE_SOURCES: apt
      STELE_REQUIRE_CORE: "1"
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag is the version of the code and of the chart
        run: |
          version=${GITHUB_REF_NAME#v}
          expect() { grep -qxF "$1" "$2" || { echo "::error::$2 has no line '$1'"; exit 1; }; }
          expect "__version__ = \"$version\"" docservice/stele/__init__.py
          expect "version: $version" deploy/helm/Chart.yaml
          expect "appVersion: \"$version\"" deploy/helm/Chart.yaml
          expect "  \"version\": \"$version\"," deploy/javascript/package.json
      - name: Build the manylinux wheel from the source distribution
        run: |
          python -m venv "$RUNNER_TEMP/tools"
          PATH=$RUNNER_TEMP/tools/bin:$PATH
          pip install --quiet build auditwheel patchelf
          python -m build --outdir dist/built
          auditwheel repair --plat "manylinux_2_34_$MACHINE" --wheel-dir dist/release dist/built/*.whl
      - name: Add the files that are the same for all architectures
        if: matrix.machine == 'x86_64'
        run: |
          cp dist/built/*.tar.gz dist/release
          "$RUNNER_TEMP/tools/bin/python" -m build --wheel --outdir dist/release docservice
      - name: Start a cluster from the wheel
        run: |
          python -m venv "$RUNNER_TEMP/installed"
          PATH=$RUNNER_TEMP/installed/bin:$PATH
          pip install --quiet dist/release/stele-*.whl
          cd "$RUNNER_TEMP"
          stele up --regions 1 --nodes 3 | tee up.txt
          stele down
          grep -q "3 of 3 nodes run the native core" up.txt
      - name: Build the offline installer
        run: |
          make package PYTHON="$(command -v python)"
          cp dist/stele.pyz "dist/release/stele-$MACHINE.pyz"
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.machine }}
          path: dist/release
          if-no-files-found: error

  image:
    needs: packages
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, machine: x86_64 }
          - { runner: ubuntu-24.04-arm, machine: aarch64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    permissions:
      contents: read
      packages: write
    env:
      MACHINE: ${{ matrix.machine }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: packages-${{ matrix.machine }}
          path: dist/release
      - name: Build and push the image of this architecture
        env:
          TOKEN: ${{ github.token }}
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-$MACHINE
          mv "dist/release/stele-$MACHINE.pyz" dist/stele.pyz
          docker build --tag "$image" --file deploy/Containerfile dist
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          docker push "$image"

  publish:
    needs: image
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          merge-multiple: true
          path: dist/release
      - name: Package the chart, with the released image as its default
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          sed -i "/^image:/,/^$/ s|^  name: .*|  name: $image|" deploy/helm/values.yaml
          helm package deploy/helm --destination dist/release
          helm template stele dist/release/*.tgz --set backup.none=true | grep -F "$image"
      - name: Push the image for both architectures, and the chart
        env:
          TOKEN: ${{ github.token }}
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          docker buildx imagetools create --tag "$image" "$image-x86_64" "$image-aarch64"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm push dist/release/*.tgz "oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"
      - name: Pack the JavaScript client
        run: npm pack ./deploy/javascript --pack-destination dist/release
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          (cd dist/release && sha256sum -- *) > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag \
            --title "Stele ${GITHUB_REF_NAME#v}" \
            --notes "CHANGELOG.md lists the changes and the upgrade steps." \
            dist/release/* SHA256SUMS
