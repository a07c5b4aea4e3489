#!/bin/sh
# Founds a cluster on the first of the given hosts, once each has answered that it has none. A pod
# that is slow to start may hold the data of an earlier installation.
set -eu

hosts="$(echo "$@" | tr ' ' ,)"
exec quorate init --placement="$1" --wait-for="$hosts" --timeout=600
