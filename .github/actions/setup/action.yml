name: Set up
description: Installs the pinned Rust. The scripts in .ci pin and install the linters.

inputs:
  gates:
    description: Whether to add what the gates need. The job must run in a Debian container.
    default: "false"

runs:
  using: composite
  steps:
    # A toolchain file would pin it too, but would stop a build that cannot download that version.
    - shell: bash
      env:
        RUST: 1.95.0
      run: |
        rustup toolchain install "$RUST" --profile minimal --component clippy,rustfmt
        echo "RUSTUP_TOOLCHAIN=$RUST" >>"$GITHUB_ENV"
        # In a container, the checkout belongs to another user.
        git config --global --add safe.directory '*'
    - if: inputs.gates == 'true'
      uses: actions/setup-node@v4
      with:
        node-version: 20
    - if: inputs.gates == 'true'
      uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    # The gates find Debian's mirror in apt's lists.
    - if: inputs.gates == 'true'
      shell: bash
      run: apt-get update
