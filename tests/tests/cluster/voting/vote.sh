#!/bin/sh
# Casts one vote, which succeeds once it is in the queue.
answer=$(echo "push $QUERY_STRING" | nc queue 6379 2>&1)
if [ "$answer" = ok ]; then
  printf 'Content-Length: 3\r\n\r\nok\n'
else
  printf 'Status: 503 the queue says "%s"\r\nContent-Length: 0\r\n\r\n' "$(echo "$answer" | tr '\r\n' '  ')"
fi
