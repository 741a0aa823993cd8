# Builds and tries the files of a release. A person publishes them: see RELEASING.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  dist:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: ubuntu-24.04, machine: x86_64 }
          - { runner: ubuntu-24.04-arm, machine: aarch64 }
    uses: ./.github/workflows/make.yml
    with:
      goals: dist test-dist
      runner: ${{ matrix.runner }}
      artifact: haypile-${{ matrix.machine }}
