#!/bin/sh
# Calls every method of QueueService and AdminService. For ClusterService, use `bbq cluster`.
#
#   every-method.sh grpcurl|buf
#
# Run it in the directory of a new `bbq serve`, with `bbq` on the PATH. It deletes the queues that it uses.
# Bodies are in base64: b25l is "one". Responses omit default values, so {} means success.
# A test checks the output of each section that starts with "##".
set -eu

# The tools encode field masks differently.
case ${1:-} in
grpcurl)
  cat > call << 'END'
#!/bin/sh
exec grpcurl -cacert bbq-data/ca.pem -H "authorization: Bearer $TOKEN" -d "$2" localhost:6789 "$1"
END
  mask() { echo "{\"paths\": [\"$1\"]}"; }
  LEASE_MASK=$(mask lease_duration)
  ;;
buf)
  cat > call << 'END'
#!/bin/sh
exec buf curl --http3 --protocol grpc --cacert bbq-data/ca.pem -H "authorization: Bearer $TOKEN" -d "$2" "https://localhost:6789/$1"
END
  mask() { echo "\"$1\""; }
  LEASE_MASK=$(mask leaseDuration)
  ;;
*)
  echo "usage: every-method.sh grpcurl|buf" >&2
  exit 2
  ;;
esac
PAUSED_MASK=$(mask paused)
chmod +x call
TOKEN=$(sed -n 's/^token = "\(.*\)"/\1/p' bbq-data/client.toml)
export TOKEN

## Health
./call grpc.health.v1.Health/Check '{}'
./call grpc.health.v1.Health/Watch '{}' > health &
until grep -qs SERVING health; do sleep 0.1; done
kill $!

## The server
./call bbq.v1.AdminService/GetServer '{}'
./call bbq.v1.AdminService/CreateWebLogin '{}'

## Queues
./call bbq.v1.AdminService/CreateQueue '{"name": "letters-failed"}'
./call bbq.v1.AdminService/CreateQueue '{"name": "letters-sent"}'
./call bbq.v1.AdminService/CreateQueue '{"name": "letters", "settings": {"maxAttempts": 5, "deadLetterQueue": "letters-failed"}}'
./call bbq.v1.AdminService/UpdateQueue '{"name": "letters", "settings": {"leaseDuration": "60s"}, "updateMask": '"$LEASE_MASK"'}'
./call bbq.v1.AdminService/GetQueue '{"name": "letters"}'
./call bbq.v1.AdminService/ListQueues '{"prefix": "letters", "pageSize": 10}'

## Messages
# Receive leases a message. Extend, Nack, Ack and a worker's Heartbeat need the message's receipt.
# The nacked message goes behind the two ready messages.
./call bbq.v1.QueueService/Publish '{"queue": "letters", "messages": [{"body": "b25l", "attributes": {"kind": "order"}}, {"body": "dHdv"}, {"body": "dGhyZWU="}]}'
./call bbq.v1.AdminService/PeekMessages '{"queue": "letters", "selector": {"state": "MESSAGE_STATE_READY"}}'
./call bbq.v1.QueueService/Receive '{"queue": "letters", "wait": "10s", "consumerName": "me"}' | tee answer
receipt() { sed -n 's/.*"receipt": *"\([^"]*\)".*/\1/p' "$1" | head -n 1; }
./call bbq.v1.AdminService/ListLeases '{"queue": "letters"}'
./call bbq.v1.QueueService/Extend '{"queue": "letters", "receipts": ["'"$(receipt answer)"'"], "leaseDuration": "300s"}'
./call bbq.v1.QueueService/Heartbeat '{"queue": "letters", "session": "me", "number": 1, "status": {"state": "WORKER_STATE_WORKING"}, "renewal": {"receipts": ["'"$(receipt answer)"'"]}}'
./call bbq.v1.QueueService/Nack '{"queue": "letters", "receipts": ["'"$(receipt answer)"'"], "reason": "not now", "delay": "0s"}'
./call bbq.v1.QueueService/Receive '{"queue": "letters", "wait": "10s"}' | tee answer
./call bbq.v1.QueueService/Ack '{"queue": "letters", "receipts": ["'"$(receipt answer)"'"]}'

## A subscription
# A stream gets one message at a time, unless maxInFlight asks for more. This stream has no session, so
# ending the stream returns the unacked message at once. That uses an attempt, because the stream held no
# other message.
./call bbq.v1.QueueService/Subscribe '{"queue": "letters", "maxInFlight": 10}' > stream &
until [ "$(grep -cs '"receipt"' stream)" = 2 ]; do sleep 0.1; done
./call bbq.v1.AdminService/ListConsumers '{"queue": "letters"}'
./call bbq.v1.QueueService/Ack '{"queue": "letters", "receipts": ["'"$(receipt stream)"'"]}'
kill $!
./call bbq.v1.QueueService/Receive '{"queue": "letters", "wait": "20s"}' | tee answer

## Dead letters
./call bbq.v1.QueueService/Nack '{"queue": "letters", "receipts": ["'"$(receipt answer)"'"], "action": "NACK_ACTION_DEAD_LETTER", "reason": "no such address"}'
./call bbq.v1.AdminService/PeekMessages '{"queue": "letters-failed"}'
./call bbq.v1.AdminService/RedriveMessages '{"queue": "letters-failed", "selector": {"sourceQueue": "letters"}}'

## A transaction
./call bbq.v1.QueueService/Receive '{"queue": "letters", "wait": "10s"}' | tee answer
./call bbq.v1.QueueService/Transact '{"acks": [{"queue": "letters", "receipts": ["'"$(receipt answer)"'"]}], "publishes": [{"queue": "letters-sent", "messages": [{"body": "ZG9uZQ=="}]}], "producerId": "letter 4", "requestSequence": 1}'

## Topics
./call bbq.v1.AdminService/CreateTopic '{"name": "post"}'
./call bbq.v1.AdminService/UpdateTopic '{"name": "post", "discardUnroutable": true}'
./call bbq.v1.AdminService/CreateBinding '{"topic": "post", "binding": {"queue": "letters", "pattern": "eu.#"}}'
./call bbq.v1.AdminService/ListTopics '{}'
./call bbq.v1.QueueService/Publish '{"topic": "post", "routingKey": "eu.de.created", "messages": [{"body": "b3JkZXI="}]}'
./call bbq.v1.AdminService/DeleteBinding '{"topic": "post", "binding": {"queue": "letters", "pattern": "eu.#"}}'
./call bbq.v1.AdminService/DeleteTopic '{"name": "post"}'

## Single messages
./call bbq.v1.QueueService/Publish '{"queue": "letters", "messages": [{"body": "bGF0ZXI=", "delay": "3600s", "attributes": {"kind": "reminder"}}]}'
./call bbq.v1.AdminService/ExplainDelivery '{"queue": "letters"}'
./call bbq.v1.AdminService/PromoteMessages '{"queue": "letters", "selector": {"attributes": {"kind": "reminder"}}}'
./call bbq.v1.AdminService/DeleteMessages '{"queue": "letters", "selector": {"attributes": {"kind": "reminder"}}}'

## Messages with an id
./call bbq.v1.QueueService/Publish '{"queue": "letters", "messages": [{"id": "reminder-7", "delay": "3600s"}]}'
./call bbq.v1.QueueService/GetMessage '{"queue": "letters", "id": "reminder-7"}'
./call bbq.v1.QueueService/CancelMessage '{"queue": "letters", "id": "reminder-7"}'
./call bbq.v1.AdminService/ListOutcomes '{"queue": "letters"}'

## Failures
# For a large queue, repeat ListFailures, RedriveMessages and DeleteMessages with pageToken set to the last
# nextPageToken, until the response has no nextPageToken.
./call bbq.v1.AdminService/CreateQueue '{"name": "bills"}'
./call bbq.v1.QueueService/Publish '{"queue": "bills", "messages": [{"body": "b25l"}]}'
fail() {
  ./call bbq.v1.QueueService/Receive '{"queue": "bills", "wait": "10s"}' > answer
  ./call bbq.v1.QueueService/Nack '{"queue": "bills", "receipts": ["'"$(receipt answer)"'"], "reason": "no such address", "delay": "3600s"}'
}
fail
./call bbq.v1.AdminService/ListFailures '{"queue": "bills"}'
./call bbq.v1.AdminService/RedriveMessages '{"queue": "bills", "selector": {"failed": true, "search": "address"}}'
fail
./call bbq.v1.AdminService/CountMessages '{"queue": "bills", "selector": {"failed": true, "search": "address"}}'
./call bbq.v1.AdminService/DeleteMessages '{"queue": "bills", "selector": {"failed": true, "search": "address"}}'
./call bbq.v1.AdminService/DeleteQueue '{"name": "bills"}'

## One kind or key
./call bbq.v1.AdminService/CreateQueue '{"name": "hooks"}'
./call bbq.v1.QueueService/Publish '{"queue": "hooks", "messages": [{"kind": "invoice"}]}'
./call bbq.v1.AdminService/ListBacklogs '{"queue": "hooks"}'
./call bbq.v1.AdminService/UpdateHold '{"queue": "hooks", "kind": "invoice", "paused": true}'
./call bbq.v1.AdminService/ListHolds '{"queue": "hooks"}'
./call bbq.v1.AdminService/DeleteQueue '{"name": "hooks"}'

## Schedules
./call bbq.v1.AdminService/CreateSchedule '{"name": "nightly", "spec": {"cron": "0 3 * * *", "timeZone": "Europe/Berlin", "queue": "letters-sent"}}'
./call bbq.v1.AdminService/UpdateSchedule '{"name": "nightly", "spec": {"paused": true}, "updateMask": '"$PAUSED_MASK"'}'
./call bbq.v1.AdminService/GetSchedule '{"name": "nightly"}'
./call bbq.v1.AdminService/ListSchedules '{"queue": "letters-sent"}'
./call bbq.v1.AdminService/RunSchedule '{"name": "nightly"}'
./call bbq.v1.AdminService/DeleteSchedule '{"name": "nightly"}'

## Statistics
./call bbq.v1.AdminService/WatchStats '{"queue": "letters", "interval": "0.5s"}' | sed '/^}/q'
./call bbq.v1.AdminService/GetStatsHistory '{"queue": "letters"}'

## Tokens
./call bbq.v1.AdminService/CreateToken '{"name": "worker", "grants": [{"permission": "PERMISSION_CONSUME", "queuePattern": "letters"}], "timeToLive": "86400s"}' | tee answer
field() { sed -n 's/.*"'"$1"'": *"\([^"]*\)".*/\1/p' answer; }
TOKEN=$(field secret) ./call bbq.v1.AdminService/GetQueue '{"name": "letters"}'
./call bbq.v1.AdminService/ListTokens '{}'
old=$(field id)
./call bbq.v1.AdminService/RotateToken '{"id": "'"$old"'", "overlap": "600s"}' | tee answer
for id in $old $(field id); do ./call bbq.v1.AdminService/RevokeToken '{"id": "'"$id"'"}'; done

## A backup
# The file is complete only if the call succeeds.
./call bbq.v1.AdminService/Backup '{}' > pieces
sed -n 's/.*"data": *"\([^"]*\)".*/\1/p' pieces | base64 -d > bbq.backup
bbq restore bbq.backup --data-dir restored

## Clean up
./call bbq.v1.AdminService/PurgeQueue '{"name": "letters"}'
./call bbq.v1.AdminService/DeleteQueue '{"name": "letters"}'
./call bbq.v1.AdminService/DeleteQueue '{"name": "letters-failed"}'
./call bbq.v1.AdminService/DeleteQueue '{"name": "letters-sent"}'
rm -r call health answer stream pieces bbq.backup restored
