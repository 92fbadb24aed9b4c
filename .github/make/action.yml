name: make
description: Run make or another command as root, and upload the reports of the tests.

inputs:
  name:
    description: Suffix of the artifact's name.
    required: true
  command:
    description: What to run.
    default: make
  arguments:
    description: Its arguments, such as targets and variables.
    required: true
  python:
    description: Python version.
    default: "3.14"

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version: ${{ inputs.python }}
    # The multi-host tests create network namespaces, which needs root, and join them by a bridge,
    # whose packets Docker's firewall policy would drop.
    - shell: bash
      run: |
        sudo iptables --policy FORWARD ACCEPT
        sudo --preserve-env env "PATH=$PATH" ${{ inputs.command }} ${{ inputs.arguments }}
    - if: always()
      uses: actions/upload-artifact@v4
      with:
        name: reports-${{ inputs.name }}
        path: build/tests/*.xml
        if-no-files-found: ignore
