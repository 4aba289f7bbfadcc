# The checks that every change must pass. Modifies no files.
verify:
    cargo test
    ./tests/run

# The full suite: every scenario with real processes, more seeds, the release build.
verify-all:
    ./tests/run all

# The chart, the Debian package and the image, in sealed machines. Needs root.
verify-deploy:
    ./tests/run deploy

# Applies automatic fixes.
fix:
    cargo fmt --all
    cargo clippy --all-targets --test '*' --fix --allow-dirty --allow-staged -- -D warnings

# How much of a limit three regions use, 80 ms apart (about six minutes).
utilisation:
    cargo bench --bench utilisation
