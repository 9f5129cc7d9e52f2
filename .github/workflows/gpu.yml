name: gpu

on:
  workflow_dispatch:
    inputs:
      runner:
        description: The label of a Linux runner with a GPU
        default: gpu

permissions:
  contents: read

jobs:
  test-gpu:
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: make test-gpu DEVICE=gpu
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: gpu-report
          path: build/gpu-report.json
