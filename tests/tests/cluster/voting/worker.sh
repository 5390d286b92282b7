#!/bin/sh
# Moves votes from the queue to the database. Adding the same vote twice stores it once.
while :; do
  vote=$(echo peek | nc queue 6379)
  if [ -z "$vote" ]; then
    sleep 0.1
  elif [ "$(echo "$(cat /run/secrets/password) add $vote" | nc db 5432)" = ok ]; then
    echo "done ${vote% *}" | nc queue 6379
  fi
done
