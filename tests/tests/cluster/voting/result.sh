#!/bin/sh
# Returns the number of votes in the database.
count=$(echo "$(cat /run/secrets/password) count" | nc db 5432)
if [ -n "$count" ]; then
  printf 'Content-Length: %d\r\n\r\n%s\n' $((${#count} + 1)) "$count"
else
  printf 'Status: 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n'
fi
