#!/bin/sh
# Gives a pod that has lost its volume its node's identity back. The node is then a member without data, and
# gets a snapshot from the others.
#
# This runs in an init container, so that the server never sees the other nodes' keys.
#
#   NODE  the pod's name, which is also its key in the Secret
set -eu

saved=/etc/bbq-identities/$NODE
if [ -e "$saved" ] && [ ! -e bbq-data/identity-0 ] && [ ! -e bbq-data/identity-1 ] && [ ! -e bbq-data/ca.key ]; then
    umask 077
    mkdir -p bbq-data
    cp "$saved" identity.new
    sync identity.new
    # The server writes the second copy.
    mv identity.new bbq-data/identity-0
    echo "restored the identity of $NODE"
fi
