#!/usr/bin/env bash
# Installs and builds as up.sh does, generates the sample records, and runs
# `quorate demo split`. Exit code 0 is PASS, 1 is FAIL. Arguments go to the demo (see --help);
# with --txn it uses transactional keys.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

set_up
build
use_sample_records "$@"
cd "$QUORATE_ROOT"
exec ./quorate demo split "$@"
