#!/usr/bin/env bash
# Builds the manual in docs/ as a searchable site, and checks it. Fails if a link or an anchor is
# broken, or if a page is missing from docs/SUMMARY.md or from the README.md beside it. Links to
# other sites are not followed. Prints the path of the front page.
#
#   scripts/docs.sh
#
# The site is written to book/ in the build directory, and needs no other files. Uses the mdbook
# on the PATH, or else installs one into the cache.
set -euo pipefail

# shellcheck source=scripts/lib/common.sh
. "$(dirname "$0")/lib/common.sh"

case "$*" in
"") ;;
-h | --help) exec sed -n '2,/^set /s/^# \{0,1\}//p' "$0" ;;
*) fail "takes no arguments: see --help" ;;
esac

set_up_mdbook
set_up_python
exec python3 -B "$QUORATE_ROOT/tests/docs/book.py" "$CARGO_TARGET_DIR/book"
