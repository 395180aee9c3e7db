#!/bin/sh
# Prints a profile with a new token, for example: sh profile.sh worker --grant consume:jobs
#
#   SERVICE      the address at which clients reach the nodes
#   BBQ_PROFILE  the admin profile; until it exists, the profile from the first start is used
set -eu

[ -e "${BBQ_PROFILE:-}" ] || export BBQ_PROFILE=bbq-data/client.toml
token=$(bbq token create "$@")
printf 'url = "%s"\ntoken = "%s"\nca = """\n%s"""\n' "$SERVICE" "$token" "$(cat bbq-data/ca.pem)"
