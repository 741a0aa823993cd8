name: Each change

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: change-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  lint:
    uses: ./.github/workflows/make.yml
    with:
      goals: rust-tools lint
  test:
    uses: ./.github/workflows/make.yml
    with:
      goals: test
