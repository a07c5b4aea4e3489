name: Test
description: Runs one group of the phases of scripts/test.sh, and uploads its logs.

inputs:
  group:
    description: The argument of --only.
    required: true

runs:
  using: composite
  steps:
    - uses: ./.github/actions/set-up
      with:
        cache: ${{ inputs.group }}
    - if: github.event_name == 'push' || github.event_name == 'pull_request'
      run: .ci/run --only ${{ inputs.group }}
      shell: bash
    - name: Run the long forms, with fresh seeds
      if: github.event_name != 'push' && github.event_name != 'pull_request'
      run: |
        export QUORATE_FIRST=$((GITHUB_RUN_NUMBER * 1000)) PROPTEST_RNG_SEED=$GITHUB_RUN_NUMBER
        .ci/run --full --only ${{ inputs.group }}
      shell: bash
    - if: always()
      uses: actions/upload-artifact@v7
      with:
        name: logs-${{ inputs.group }}
        path: |
          data/test-logs.*
          data/compat-failed
        if-no-files-found: ignore
