#!/bin/sh
# Starts one of three nodes in the current directory.
#
# A node without data gets a join token from the others and joins them. Only the first node may bootstrap a
# cluster, and only while there is no profile. Otherwise it would create a second cluster after losing its
# volume.
#
#   NODE         this node's name; the first node's ends in -0
#   BBQ_PROFILE  a profile with an admin token; missing until the operator creates it
set -eu

if [ -e bbq-data/identity-0 ] || [ -e bbq-data/identity-1 ] || [ -e bbq-data/client.toml ]; then
    exec bbq serve
fi
if [ "${NODE##*-}" = 0 ] && [ ! -e "$BBQ_PROFILE" ]; then
    exec bbq serve
fi

# The first process of a container ignores signals without a trap.
trap 'exit 0' TERM INT

until [ -s "$BBQ_PROFILE" ]; do
    echo "waiting for the secret with the admin's profile; the notes of the chart say how to make it" >&2
    sleep 5
done
until invitation=$(bbq cluster invite); do
    sleep 5
done

# The join token is the last word. Passing it as a variable keeps it out of the process list.
export BBQ_JOIN="${invitation##* }"
exec bbq serve
