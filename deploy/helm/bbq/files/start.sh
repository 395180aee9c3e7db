#!/bin/sh
# Starts one of three nodes in the current directory.
#
# A pod with an empty volume cannot tell a new installation from a lost volume, so it never creates a cluster
# on its own. It waits until deploy/helm/setup writes the file `start`, which holds a join token, or nothing
# for the first node of a new cluster.
set -eu

if [ ! -e bbq-data/identity-0 ] && [ ! -e bbq-data/identity-1 ] && [ ! -e bbq-data/ca.pem ]; then
    # The first process of a container ignores signals without a trap.
    trap 'exit 0' TERM INT
    echo "this pod has no data and no saved identity; waiting for deploy/helm/setup" >&2
    until [ -e start ]; do
        sleep 1
    done
fi

# An interrupted join needs its token again. A node has a ca.pem once it has joined.
if [ -s start ] && [ ! -e bbq-data/ca.pem ]; then
    # Passing the join token as a variable keeps it out of the process list.
    BBQ_JOIN=$(cat start)
    export BBQ_JOIN
else
    rm -f start
fi
exec bbq serve
