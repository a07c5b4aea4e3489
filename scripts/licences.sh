#!/usr/bin/env bash
# Checks that every crate in the binary is available under permissive licences.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

allowed='Apache-2\.0|MIT|BSD-[23]-Clause|ISC|Unicode-3\.0|Zlib'
# Versions of bash differ in how they unquote these if they are written in place.
pattern="(^|[ (/])($allowed)(\$|[ )/])" newline=$'\n'

cd "$QUORATE_ROOT"
crates="$(cargo tree --locked -p quorate-cli -e normal --prefix none --no-dedupe --format '{p}|{l}' | sort -u)"
while IFS='|' read -r crate expression; do
    # Each AND term must offer an allowed choice. This is stricter than SPDX's precedence.
    while read -r term; do
        [[ "$term" =~ $pattern ]] ||
            fail "$crate has the licence '$expression', which is not on this script's list"
    done <<<"${expression// AND /$newline}"
done <<<"$crates"
