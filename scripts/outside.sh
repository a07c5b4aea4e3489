#!/usr/bin/env bash
# Tests Quorate without a checkout: installs the binary with `cargo install --git`, starts a cluster,
# and runs a project that has the SDK as a git dependency, and the Python package. All come from this
# checkout's last commit and are built without optimisation. Prints PASS on success.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

case "${1:-}" in
"") ;;
-h | --help) sed -n '2,4s/^# \{0,1\}//p' "$0" && exit ;;
*) fail "unknown argument $1: see --help" ;;
esac
set_up
commit="$(git -C "$QUORATE_ROOT" rev-parse HEAD)" || fail "this directory is not a git clone"

# Work outside the checkout, so that cargo finds neither its workspace nor its configuration.
work="$(mktemp -d)"
QUORATE="$work/bin/quorate"
export QUORATE_CLUSTER="$work/quorate" XDG_STATE_HOME="$work/state" CARGO_TARGET_DIR="$work/target"
unset QUORATE_PLACEMENT
trap end_own_cluster EXIT
cd "$work"
# rustup's default compiler may be too old.
cp "$QUORATE_ROOT/rust-toolchain.toml" .
# Use a name that needs no quoting in a URL.
git clone --quiet --bare "$QUORATE_ROOT" repository
url="file://$work/repository"

CARGO_PROFILE_RELEASE_OPT_LEVEL=0 cargo install --locked --git "$url" --rev "$commit" --root "$work" quorate-cli

cargo new --quiet --vcs none application
cp "$QUORATE_ROOT/client/examples/counter.rs" application/src/main.rs
# Take the dependencies from the manual.
sed -n '/^\[dependencies\]$/,/^```$/{/ = /p}' "$QUORATE_ROOT/docs/client.md" |
    sed "s|\"REPOSITORY_URL\"|\"$url\", rev = \"$commit\"|" >>application/Cargo.toml
CARGO_PROFILE_DEV_DEBUG=false cargo build --manifest-path application/Cargo.toml

"$QUORATE" up --ephemeral --placements 1 --stores 1 >&2
placement="$(sed -n 's/^address = "\(.*\)"$/\1/p' "$QUORATE_CLUSTER/cluster.toml" | sed -n 1p)"
QUORATE_PLACEMENT="$placement" target/debug/application >&2
visits="$("$QUORATE" kv get counter/visits)"
[ "$visits" = 100 ] || fail "the application counted $visits visits, not 100"

set_up_venv venv
CARGO_PROFILE_RELEASE_OPT_LEVEL=0 venv/bin/pip install --quiet "git+$url@$commit#subdirectory=client/python"
venv/bin/python -c "import quorate; assert quorate.connect('$placement').get('counter/visits') == b'100'"
echo "PASS: installed from git, and used through the SDK and the Python package from git"
