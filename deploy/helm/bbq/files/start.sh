#!/bin/sh
# Starts one of three nodes in the current directory.
#
# A node without data gets a join token from the others and joins them. Only the first node may begin a cluster, and only while
# there is no profile. Otherwise it would begin a second cluster after it has lost its volume.
#
#   NODE         this node's name. That of the first ends with -0
#   BBQ_PROFILE  a profile with an admin token. It is missing until somebody makes it
set -eu

if [ -e bbq-data/node.json ] || [ -e bbq-data/tokens.json ]; then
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

# The join token is the last word. As a variable it isn't in the list of processes.
export BBQ_JOIN="${invitation##* }"
exec bbq serve
