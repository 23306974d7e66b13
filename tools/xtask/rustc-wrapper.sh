#!/usr/bin/env bash
# Cargo calls rustc through this script when xtask builds the tests in the `dev` profile.

# A profile cannot give a library and its tests different optimization levels. The libraries are optimized for the
# simulator and the brokers, but optimizing any other test binary takes longer than running it without optimization.
if [[ " $* " == *" --test "* && $CARGO_CRATE_NAME != sim ]]; then
    exec "$@" -C opt-level=0
fi
exec "$@"
