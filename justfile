# Common development commands. These are shortcuts for cargo and scripts, so `just` is optional.

# List the commands.
default:
    @just --list

# Compile everything, tests included.
check:
    cargo check --workspace --all-targets --locked

# Run the tests.
test *ARGS:
    cargo test --workspace --locked {{ARGS}}

# Check everything, and test only the packages that differ from a commit: `just changed main`.
changed COMMIT="HEAD":
    tests/changed {{COMMIT}}

# Run the long simulations, which `just test` ignores.
simulations *ARGS:
    cargo test --profile sim --locked --package shoal-sim --test simulations -- --ignored {{ARGS}}

# Format the code.
fmt:
    cargo fmt --all

# Check formatting and run clippy, with warnings as errors.
lint:
    cargo fmt --all --check
    cargo clippy --workspace --all-targets --locked -- -D warnings

# Run the benchmarks.
bench *ARGS:
    cargo bench --workspace --locked {{ARGS}}

# Run one fuzz target, starting from the saved corpus: `just fuzz wire 60`.
fuzz TARGET SECONDS="60":
    tests/fuzz/run {{SECONDS}} {{TARGET}}

# Run the cluster simulator: `just sim run --seed 7`, `just sim check --seeds 20`.
sim *ARGS:
    cargo run --profile sim --locked --package shoal-sim --bin sim -- {{ARGS}}

# Build the Debian package and the tar archive, or all release files with `--release`.
package *ARGS:
    packaging/build {{ARGS}}

# Test an upgrade to the working tree from 0.4.0, a commit or a directory of programs, as root.
upgrade-test *EARLIER:
    cargo build --workspace --bin node --bin shoal --locked
    tests/upgrade-test {{EARLIER}}

# Run the long tests, as root: all scenarios, the upgrade, and the searches for faults.
pre-release *STAGES:
    tests/pre-release {{STAGES}}

# Check dependencies for licenses, advisories and bans.
deny:
    cargo deny check

# Start a cluster on this machine. Stop it with `just down`.
up *ARGS:
    cargo build --profile demo --locked
    ./target/demo/shoal demo up {{ARGS}}
down *ARGS:
    ./target/demo/shoal demo down {{ARGS}}

# Run the default or the given CI stages: `just ci --list`, `just ci format clippy tests`.
ci *STAGES:
    .ci/run {{STAGES}}
