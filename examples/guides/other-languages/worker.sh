#!/usr/bin/env bash
# A worker for the queue "jobs" that needs only curl and jq. Run it in the directory of `bbq serve`.

TOKEN=$(sed -n 's/^token = "\(.*\)"/\1/p' bbq-data/client.toml)
call() {
  curl --silent --show-error --fail-with-body --max-time 30 --cacert bbq-data/ca.pem \
    -H "authorization: Bearer $TOKEN" -H "content-type: application/json" \
    --data-binary @- "https://localhost:6789/bbq.v1.$1" <<< "$2"
}

job() { cat; echo; }  # Your job. It reads the body, and fails by its exit status.

while true; do
  answer=$(call QueueService/Receive '{"queue": "jobs", "wait": "20s", "leaseDuration": "600s"}') ||
    { echo "$answer" >&2; sleep 1; continue; }
  receipt=$(jq -r '.deliveries[0].receipt // empty' <<< "$answer")
  [ -n "$receipt" ] || continue
  if jq -r '.deliveries[0].message.body // empty' <<< "$answer" | base64 -d | job; then
    method=Ack reason=
  else
    method=Nack reason=', "reason": "exit status '$?'"'
  fi
  # Both are safe to repeat, so a restart of the server does not make the job run again.
  for _ in {1..60}; do
    answer=$(call "QueueService/$method" '{"queue": "jobs", "receipts": ["'"$receipt"'"]'"$reason}") && break
    sleep 1
  done
  [ "$answer" = '{}' ] || echo "$method: $answer" >&2
done
