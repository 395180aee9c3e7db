#!/bin/sh
# Gives a pod that has lost its volume its node's identity back. The node is then a member without data, and
# gets a snapshot from the others.
#
# This runs in an init container, so that the server never sees the other nodes' keys.
#
#   restore-identity.sh FILE
#
# FILE is this pod's entry in the Secret. It is missing until deploy/helm/setup has run.
set -eu

saved=$1
if [ -e "$saved" ] && [ ! -e bbq-data/identity-0 ] && [ ! -e bbq-data/identity-1 ] && [ ! -e bbq-data/ca.key ]; then
    umask 077
    mkdir -p bbq-data
    cp "$saved" identity.new
    sync identity.new
    # The server writes the second copy.
    mv identity.new bbq-data/identity-0
    echo "restored the identity from $saved"
fi
