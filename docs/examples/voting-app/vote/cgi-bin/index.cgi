#!/bin/sh
# Shows the ballot. `/?vote=cats` or `/?vote=dogs` also adds a vote to the queue.
respond() { printf 'Status: %s\r\nContent-Type: text/html\r\n\r\n' "$1"; }

case $QUERY_STRING in
  '')
    respond '200 OK'
    cat /site/index.html
    ;;
  vote=cats | vote=dogs)
    choice=${QUERY_STRING#vote=}
    if timeout 5 wget -qO /dev/null "http://queue/cgi-bin/push?$choice"; then
      respond '200 OK'
      echo "You voted for $choice."
    else
      respond '503 Service Unavailable'
      echo 'The queue is unavailable. Try again.'
    fi
    ;;
  *)
    respond '400 Bad Request'
    echo 'Expected vote=cats or vote=dogs.'
    ;;
esac
